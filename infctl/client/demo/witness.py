"""The demo's witness: a client process that judges streams only by the bytes it receives.

It streams N completions pinned to one group and prints a JSON line per frame, then requests the same completions from
the other group as a reference and prints its verdict. With `--reference-first` the reference runs first, since a real
engine's output depends on its cache, and the streams wait for a line on stdin. It receives nothing else from the
driver.
"""

import argparse
import asyncio
import json
import sys
import time
from dataclasses import asdict
from typing import Any, TextIO

import httpx

from infctl.client.token_check import Received, compare
from infctl.sdk.errors import Unreachable
from infctl.sdk.events import Reader

_READ_TIMEOUT_S = 120.0


class Witness:
    """Runs all streams, and prints each event at once for the driver."""

    def __init__(self, args: argparse.Namespace, out: TextIO) -> None:
        self._args = args
        self._out = out
        self._path = "/v1/chat/completions" if args.chat else "/v1/completions"
        self._received = [Received() for _ in range(args.streams)]

    def body(self, stream: int) -> dict[str, Any]:
        """Build a stream's request: greedy, of fixed length, with a unique prompt."""
        prompt = self._args.prompt if stream == 0 else f"{self._args.prompt} {stream}"
        return {
            "model": self._args.model,
            **({"messages": [{"role": "user", "content": prompt}]} if self._args.chat else {"prompt": prompt}),
            "max_tokens": self._args.tokens,
            "temperature": 0,
            "ignore_eos": True,
            "return_token_ids": True,
        }

    async def run(self) -> bool:
        timeout = httpx.Timeout(10.0, read=_READ_TIMEOUT_S, pool=None)
        limits = httpx.Limits(max_connections=None)
        async with httpx.AsyncClient(base_url=self._args.url, timeout=timeout, limits=limits, trust_env=False) as http:
            references = []
            if self._args.reference_first:
                references = await self._fetch_references(http)
                await asyncio.to_thread(sys.stdin.readline)
            errors = await asyncio.gather(*(self._read_stream(http, i) for i in range(self._args.streams)))
            if not self._args.reference_first:
                references = await self._fetch_references(http)
        verdicts = []
        for received, reference, error in zip(self._received, references, errors, strict=True):
            verdict = asdict(compare(received, reference or []))
            if error:
                verdict["faults"] = [*verdict["faults"], error]
            if reference is None:
                verdict["faults"] = [*verdict["faults"], "no reference run to compare with"]
                verdict["exact"] = False
            verdicts.append(verdict)
        self._emit(kind="verdict", streams=verdicts)
        return all(v["exact"] and not v["lost"] and not v["repeated"] and not v["faults"] for v in verdicts)

    async def _read_stream(self, http: httpx.AsyncClient, stream: int) -> str:
        """Read a stream to its end; return an error message, or "" on success."""
        body = {**self.body(stream), "stream": True}
        headers = {"x-infctl-group": self._args.group, "x-infctl-stream-ids": "on"}
        done = False
        finish = ""
        try:
            async with http.stream("POST", self._path, json=body, headers=headers) as response:
                if response.status_code != 200:
                    text = (await response.aread()).decode(errors="replace")
                    return self._end(stream, f"status {response.status_code}: {text[:300]}")
                self._emit(kind="opened", stream=stream, id=response.headers.get("x-infctl-request-id", ""))
                reader = Reader()
                async for data in response.aiter_bytes():
                    now = time.monotonic()
                    for event in reader.feed(data):
                        if (frame := event.body) is None:
                            done = True
                        elif "error" in frame:
                            return self._end(stream, str(frame["error"].get("message", frame["error"])))
                        else:
                            choice = (frame.get("choices") or [{}])[0]
                            finish = choice.get("finish_reason") or finish
                            self._on_frame(stream, choice, event.mark, now)
        except (httpx.HTTPError, Unreachable) as error:
            return self._end(stream, f"{type(error).__name__}: {error}")
        if not done:
            return self._end(stream, "the stream ended without [DONE]")
        if finish != "length":
            return self._end(stream, f"finish_reason is {finish!r}, expected 'length'")
        return self._end(stream, "")

    def _on_frame(self, stream: int, choice: dict[str, Any], event_id: str, now: float) -> None:
        ids = choice.get("token_ids") or []
        received = self._received[stream]
        if ids:
            received.frame(ids, event_id)
        elif event_id:
            received.faults.append(f"a frame without tokens has the id {event_id!r}")
        text = choice.get("text") or choice.get("delta", {}).get("content") or ""
        if ids or text:
            self._emit(kind="frame", stream=stream, n=len(ids), total=len(received.ids), text=text, t=now)

    def _end(self, stream: int, error: str) -> str:
        self._emit(kind="ended", stream=stream, error=error)
        return error

    async def _fetch_references(self, http: httpx.AsyncClient) -> list[list[int] | None]:
        self._emit(kind="reference", group=self._args.reference)
        references = await asyncio.gather(*(self._fetch_reference(http, i) for i in range(self._args.streams)))
        self._emit(kind="referred")
        return list(references)

    async def _fetch_reference(self, http: httpx.AsyncClient, stream: int) -> list[int] | None:
        """Send the same request, without streaming, to the other group."""
        headers = {"x-infctl-group": self._args.reference}
        for _ in range(3):
            try:
                # no timeout here: the driver enforces the deadline
                response = await http.post(self._path, json=self.body(stream), headers=headers, timeout=None)
                if response.status_code == 200:
                    ids: list[int] = response.json()["choices"][0]["token_ids"]
                    return ids
                self._emit(kind="note", text=f"reference: status {response.status_code}: {response.text[:300]}")
            except (httpx.HTTPError, ValueError, KeyError, IndexError) as error:
                self._emit(kind="note", text=f"reference: {type(error).__name__}: {error}")
            await asyncio.sleep(1.0)
        return None

    def _emit(self, **fields: Any) -> None:
        self._out.write(json.dumps(fields) + "\n")
        self._out.flush()


def main(argv: list[str] | None = None) -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--url", required=True)
    parser.add_argument("--model", required=True)
    parser.add_argument("--prompt", required=True)
    parser.add_argument("--chat", action="store_true", help="send the prompt as a user's message")
    parser.add_argument("--tokens", type=int, required=True)
    parser.add_argument("--streams", type=int, default=1)
    parser.add_argument("--group", required=True, help="the group that serves the streams")
    parser.add_argument("--reference", required=True, help="the group that serves the reference run")
    parser.add_argument("--reference-first", action="store_true")
    return 0 if asyncio.run(Witness(parser.parse_args(argv), sys.stdout).run()) else 1


if __name__ == "__main__":
    sys.exit(main())
