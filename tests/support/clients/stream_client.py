"""A streaming client that verifies token ids, positions and checksums, and records arrival times."""

import asyncio
import json
import struct
import time
import zlib
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

import aiohttp


@dataclass
class Seen:
    """One stream as its client saw it. `broken` names every promise that did not hold."""

    status: int = 0
    headers: dict[str, str] = field(default_factory=dict)
    response_ids: set[str] = field(default_factory=set)
    ids: list[int] = field(default_factory=list)
    times: list[float] = field(default_factory=list)
    text: str = ""
    finish: str | None = None
    usage: dict[str, Any] | None = None  # without the recomputed and cached tokens, which vary
    cached: int = 0
    recomputed: int = 0
    error: dict[str, Any] | None = None
    comments: list[str] = field(default_factory=list)
    done: bool = False
    broken: list[str] = field(default_factory=list)
    position: int = 0
    mark: str = ""
    came_back: list[float] = field(default_factory=list)
    _checked: int = 0  # the number of ids in `_crc`; checking all for each frame would starve a test with long streams
    _crc: int = 0

    @property
    def stream(self) -> str:
        return self.headers.get("x-infctl-request-id", "")

    def gap_over(self, moment: float) -> float:
        """Seconds from the last token before `moment` to the first after it, less the median spacing."""
        before = max((t for t in self.times if t <= moment), default=moment)
        after = min((t for t in self.times if t > moment), default=float("inf"))
        spacing = sorted(b - a for a, b in zip(self.times, self.times[1:], strict=False))
        return after - before - (spacing[len(spacing) // 2] if spacing else 0.0)

    def line(self, raw: str) -> None:
        if raw.startswith("data: "):
            self._data(raw[6:])
        elif raw.startswith("id: "):
            self.mark = raw[4:]
            position, _, digest = self.mark.partition("-")
            if int(position) <= self.position:
                self.broken.append(f"position {position} after {self.position}")
            self.position = int(position)
            if self.position != len(self.ids):
                self.broken.append(f"position {position} with {len(self.ids)} ids")
            new_ids = self.ids[self._checked :]
            self._crc = zlib.crc32(struct.pack(f"<{len(new_ids)}I", *new_ids), self._crc)
            self._checked = len(self.ids)
            if int(digest, 16) != self._crc:
                self.broken.append(f"digest of {position} does not fit its ids")
        elif raw.startswith(": "):
            self.comments.append(raw[2:])

    def _data(self, data: str) -> None:
        if data == "[DONE]":
            self.done = True
            return
        frame = json.loads(data)
        if "error" in frame:
            self.error = frame["error"]
            return
        self.response_ids.add(frame["id"])
        for choice in frame["choices"]:
            if choice.get("token_ids"):
                self.ids += choice["token_ids"]
                self.times.append(time.monotonic())
            self.text += choice["text"]
            self.finish = choice["finish_reason"] or self.finish
        if usage := frame.get("usage"):
            self.recomputed = usage.pop("infctl", {}).get("recomputed_tokens", 0)
            self.cached = usage.pop("prompt_tokens_details", {}).get("cached_tokens", 0)
            self.usage = usage


def body(prompt: str | list[int] = "The worker streams", tokens: int = 60, **more: Any) -> dict[str, Any]:
    return {
        "model": "tiny",
        "prompt": prompt,
        "max_tokens": tokens,
        "temperature": 0,
        "stream": True,
        "return_token_ids": True,
        "ignore_eos": True,
        "stream_options": {"include_usage": True},
        **more,
    }


async def watch(
    url: str,
    request: dict[str, Any],
    seen: Seen | None = None,
    group: str = "",
    timeout: float = 180.0,
    headers: Mapping[str, str] | None = None,
) -> Seen:
    """Run one request to its end; `seen` can be looked at meanwhile."""
    seen = seen if seen is not None else Seen()
    headers = {**(headers or {}), **({"x-infctl-group": group} if group else {})}
    limit = aiohttp.ClientTimeout(total=timeout)
    async with (
        aiohttp.ClientSession(timeout=limit, read_bufsize=2**20) as http,
        http.post(f"{url}/v1/completions", json=request, headers=headers) as answer,
    ):
        await _follow(answer, seen)
    return seen


async def come_back(
    url: str, seen: Seen, query: str = "", timeout: float = 180.0, headers: Mapping[str, str] | None = None
) -> Seen:
    """Go on with the stream that `seen` began, from wherever it is, on the gateway at `url`."""
    headers = {**(headers or {}), **({"last-event-id": seen.mark} if seen.mark else {})}
    limit = aiohttp.ClientTimeout(total=timeout)
    seen.came_back.append(time.monotonic())
    async with (
        aiohttp.ClientSession(timeout=limit, read_bufsize=2**20) as http,
        http.get(f"{url}/v1/streams/{seen.stream}{query}", headers=headers) as answer,
    ):
        await _follow(answer, seen)
    return seen


async def _follow(answer: aiohttp.ClientResponse, seen: Seen) -> None:
    seen.status = answer.status
    if answer.content_type != "text/event-stream":
        seen.error = (await answer.json()).get("error")
        return
    seen.headers = dict(answer.headers)
    async for raw in answer.content:
        seen.line(raw.decode().rstrip("\n"))


POLL_SECONDS = 0.02  # a test that asks for less must catch a moment, and keeps its rate
PATIENCE = 45.0
"""Seconds that every wait for a state may take: its deadline only ends what never comes. What is to be quick is
measured by the test that says so."""


def choose_poll_delay(waited: float, shortest: float) -> float:
    """Poll less often in a long wait, where the polls would cost more CPU than the cluster does."""
    return max(shortest, min(waited / 20, 0.1))


async def until(
    condition: Any, timeout: float, what: str, every: float = POLL_SECONDS, *, exactly: bool = False
) -> Any:
    """Wait until `condition()` is true (it may be a coroutine function); fails with `what` after `timeout` or
    `PATIENCE` seconds, whichever is longer, or `exactly` after `timeout`."""
    timeout = timeout if exactly else max(timeout, PATIENCE)
    began = time.monotonic()
    while True:
        result = condition()
        if asyncio.iscoroutine(result):
            result = await result
        if result:
            return result
        waited = time.monotonic() - began
        if waited > timeout:
            raise AssertionError(f"not within {timeout:g} s: {what}")
        await asyncio.sleep(choose_poll_delay(waited, every) if every >= POLL_SECONDS else every)
