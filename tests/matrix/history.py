"""A client for every API that records all it receives and lists the guarantees that were broken."""

import itertools
import json
import re
import time
from dataclasses import dataclass, field
from typing import Any

import aiohttp

from tests.matrix.cells import TOKENS, Kind, Surface
from tests.support.clients.stream_client import Seen
from tests.support.inputs import images

LONG = 1000
URLS = {Surface.CHAT: "/v1/chat/completions", Surface.COMPLETION: "/v1/completions", Surface.GENERATE: "/generate"}
PENALTIES = {"repetition_penalty": 1.5, "presence_penalty": 1, "frequency_penalty": 1}
STATE = {
    Surface.CHAT: {"response_format": {"type": "json_object"}},
    Surface.COMPLETION: {**PENALTIES, "stop_regex": "@{9}", "temperature": 0.8, "seed": 7},
    Surface.GENERATE: {"regex": "[a-z]{4}-[0-9]{40}", **PENALTIES},
}
_MOVED = re.compile(r"infctl migrated attempt=(\d+) at=(\d+)")


def request(kind: Kind, *, long: bool) -> dict[str, Any]:
    """A repeatable answer of `TOKENS` tokens, to four tokens or to `LONG`."""
    length = LONG if long else 4
    ids = [7 + n % 200 for n in range(length)]
    text = "worker " * length
    sampling: dict[str, Any] = {"temperature": 0, "ignore_eos": True}
    if not kind.protected:
        sampling["watermark"] = {"enabled": True}
    if kind.stateful:
        sampling |= STATE[kind.surface]
    if kind.surface is Surface.GENERATE:
        budget = {"max_thinking_tokens": 8} if kind.stateful else {}
        sampling["max_new_tokens"] = TOKENS
        return {"input_ids": ids, "stream": kind.stream, "sampling_params": sampling, **budget}
    chat = kind.surface is Surface.CHAT
    content = [images.text(text), images.image(images.picture())] if kind.image else text
    prompt = {"messages": [{"role": "user", "content": content}]} if chat else {"prompt": ids}
    options = {"stream_options": {"include_usage": True}} if kind.stream else {}
    fixed = {"model": "tiny", "max_tokens": TOKENS, "return_token_ids": True, "stream": kind.stream}
    return {**fixed, **sampling, **prompt, **options}


@dataclass
class History(Seen):
    """`lines` are (seconds since the request was sent, what came)."""

    surface: Surface = Surface.COMPLETION
    lines: list[tuple[float, str]] = field(default_factory=list)
    attempt: int = 1
    began: float = field(default_factory=time.monotonic)

    def line(self, raw: str) -> None:
        if raw:
            self.lines.append((time.monotonic() - self.began, raw))
            super().line(raw)
        if (moved := _MOVED.search(raw)) and not raw.startswith("data: "):
            attempt, at = map(int, moved.groups())
            if attempt <= self.attempt or at != self.position:
                self.broken.append(f"moved to attempt {attempt} at {at}, after attempt {self.attempt}, {self.position}")
            self.attempt = attempt

    def _data(self, data: str) -> None:
        if self.done or self.error:
            self.broken.append("something came after the end")
        if data == "[DONE]":
            self.done = True
        else:
            self.take(json.loads(data))

    def take(self, body: dict[str, Any]) -> None:
        """A frame, or the whole answer."""
        if "error" in body:
            self.error = body["error"]
            return
        if self.surface is Surface.GENERATE:
            meta = body["meta_info"]
            ids = body["output_ids"]
            if ids[: len(self.ids)] != self.ids:
                self.broken.append("ids were taken back")
            self.response_ids.add(meta["id"])
            new_ids = ids[len(self.ids) :]
            self.text = body["text"]
            self.finish = (meta["finish_reason"] or {}).get("type")
            self.usage = {"prompt_tokens": meta["prompt_tokens"], "completion_tokens": meta["completion_tokens"]}
        else:
            self.response_ids.add(body["id"])
            new_ids = []
            for choice in body["choices"]:
                content = choice.get("delta") or choice.get("message") or choice
                new_ids += choice.get("token_ids") or []
                self.text += content.get("text") or content.get("content") or ""
                self.finish = choice["finish_reason"] or self.finish
            if usage := body.get("usage"):
                self.recomputed = usage.pop("infctl", {}).get("recomputed_tokens", 0)
                usage.pop("prompt_tokens_details")  # depends on earlier requests
                self.usage = usage
        if new_ids:
            self.ids += new_ids
            self.times.append(time.monotonic())

    @property
    def silence(self) -> float:
        """The longest wait for the next token, or for the end."""
        moments = [self.began, *self.times, self.began + self.lines[-1][0]]
        return max(b - a for a, b in itertools.pairwise(moments))

    def written(self) -> str:
        """What came, long lines cut."""
        return "\n".join(
            f"  {at:6.3f} {raw if len(raw) < 300 else raw[:140] + ' … ' + raw[-140:]}" for at, raw in self.lines
        )


async def ask(url: str, kind: Kind, *, long: bool, group: str = "") -> History:
    """Run one request to its end; `group` is its first worker."""
    headers = {"x-infctl-group": group} if group else {}
    return await send(url, request(kind, long=long), History(surface=kind.surface), headers)


async def send(url: str, body: dict[str, Any], history: History, headers: dict[str, str], timeout: int = 40) -> History:
    """Run a request to the API of `history`, which can be looked at meanwhile."""
    limit = aiohttp.ClientTimeout(total=timeout)
    async with (
        aiohttp.ClientSession(timeout=limit, read_bufsize=2**20) as http,
        http.post(url + URLS[history.surface], json=body, headers=headers) as answer,
    ):
        history.status = answer.status
        history.headers = dict(answer.headers)
        if answer.content_type == "text/event-stream":
            async for raw in answer.content:
                history.line(raw.decode().rstrip("\n"))
        else:
            text = await answer.text()
            history.lines.append((time.monotonic() - history.began, text))
            history.take(json.loads(text))
            history.done = history.error is None
    return history
