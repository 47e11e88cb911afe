"""Runs thousands of streaming clients in one process, using little CPU because frames are counted but not parsed.

Each client sends one `/v1/completions` request on its own connection. The process reads commands from stdin: `open N`
waits until N clients have a token, `look` takes a sample, and `close` exits. The first two print the totals as JSON.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import sys
import time
from functools import partial
from typing import Any
from urllib.parse import urlsplit

from bench.harness.load import ask

TAIL = 512  # bytes that hold the last id line of a frame
TOGETHER = 200  # new requests at once


class BulkClients:
    """A handle on the client process. `flags` are its command-line options."""

    def __init__(self, process: asyncio.subprocess.Process) -> None:
        self._process = process

    @classmethod
    async def start(cls, url: str, **flags: object) -> BulkClients:
        words = ["--url", url, *(word for name, value in flags.items() for word in (f"--{name}", str(value)))]
        pipe = asyncio.subprocess.PIPE
        command = (sys.executable, "-m", "bench.harness.bulk_clients", *words)
        return cls(await asyncio.create_subprocess_exec(*command, stdin=pipe, stdout=pipe))

    async def ask(self, word: str) -> dict[str, Any]:
        assert self._process.stdin is not None
        assert self._process.stdout is not None
        self._process.stdin.write(f"{word}\n".encode())
        found: dict[str, Any] = json.loads(await self._process.stdout.readline())
        return found

    async def close(self) -> None:
        await self._process.communicate(b"close\n")


class Reader(asyncio.Protocol):
    """One stream. `frames` counts frames with tokens; `lost` is set when the connection closes."""

    __slots__ = ("frames", "lost", "request", "tail", "transport")

    def __init__(self, request: bytes) -> None:
        self.request = request
        self.frames = 0
        self.tail = b""
        self.lost = False
        self.transport: asyncio.Transport | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        assert isinstance(transport, asyncio.Transport)
        self.transport = transport
        transport.write(self.request)
        self.request = b""

    def data_received(self, data: bytes) -> None:
        self.frames += data.count(b"\nid: ")
        self.tail = data[-TAIL:] or self.tail

    def connection_lost(self, exc: Exception | None) -> None:
        self.lost = True

    @property
    def position(self) -> int:
        """Return the token count in the last event id, summed over choices: `id: 12-…` or `id: 12.11-…`."""
        mark = self.tail.rpartition(b"\nid: ")[2].partition(b"-")[0]
        return sum(map(int, mark.split(b"."))) if self.tail.count(b"\nid: ") else 0


def request(host: str, number: int, args: argparse.Namespace, answers: int) -> bytes:
    prompt = [300 + (number + n * 7) % 200 for n in range(args.prompt)]
    asked = {"model": "tiny", "prompt": prompt, "max_tokens": args.tokens, "stream": True, "ignore_eos": True}
    return ask(host, {**asked, "temperature": 0, "n": answers}, x_infctl_journal=args.journal)


async def serve(args: argparse.Namespace) -> None:
    loop = asyncio.get_running_loop()
    at = urlsplit(args.url)
    readers: list[Reader] = []
    while True:
        word, *rest = (await loop.run_in_executor(None, sys.stdin.readline)).split() or ["close"]
        if word == "close":
            return
        if word == "open":
            await _open(args, at.hostname or "", at.port or 80, readers, int(rest[0]))
        say(look(readers))


async def _open(args: argparse.Namespace, host: str, port: int, readers: list[Reader], count: int) -> None:
    """Open connections in batches until `count` of them have a token."""
    loop = asyncio.get_running_loop()
    while len(readers) < count:
        fresh: list[Reader] = []
        for number in range(len(readers), min(count, len(readers) + TOGETHER)):
            fresh.append(Reader(request(f"{host}:{port}", number, args, 2 if number < args.twice else 1)))
            await loop.create_connection(partial(fresh.__getitem__, -1), host, port)
        readers += fresh
        while any(not one.frames and not one.lost for one in fresh):  # noqa: ASYNC110  an event would add work per frame
            await asyncio.sleep(0.05)


def look(readers: list[Reader]) -> dict[str, Any]:
    return {
        "at": time.monotonic(),
        "lost": sum(one.lost for one in readers),
        "last_words": next((one.tail.decode(errors="replace") for one in readers if one.lost), ""),
        "frames": sum(one.frames for one in readers),
        "tokens": sum(one.position for one in readers),
    }


def say(found: dict[str, Any]) -> None:
    sys.stdout.write(json.dumps(found) + "\n")
    sys.stdout.flush()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--url", required=True)
    parser.add_argument("--prompt", type=int, default=64, help="prompt length in tokens")
    parser.add_argument("--tokens", type=int, default=2000)
    parser.add_argument("--twice", type=int, default=0, help="number of requests that ask for two choices")
    parser.add_argument("--journal", default="")
    asyncio.run(serve(parser.parse_args()))


if __name__ == "__main__":
    main()
