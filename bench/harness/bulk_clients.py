"""Runs thousands of streaming clients in one process, using little CPU because frames are counted but not parsed.

Each client sends one `/v1/completions` request on its own connection. The process reads commands from stdin: `open N`
waits until N clients have a token, `look` takes a sample, and `close` exits. The first two print the totals as JSON.
"""

import argparse
import asyncio
import json
import sys
import time
from functools import partial
from typing import Any
from urllib.parse import urlsplit

from bench.harness.load import ask

TAIL_BYTES = 512  # bytes that hold the last id line of a frame
OPEN_BATCH = 200  # new requests at once


class BulkClients:
    """A handle on the client process. `flags` are its command-line options."""

    def __init__(self, process: asyncio.subprocess.Process) -> None:
        self._process = process

    @classmethod
    async def start(cls, url: str, **flags: object) -> BulkClients:
        arguments = ["--url", url, *(word for name, value in flags.items() for word in (f"--{name}", str(value)))]
        pipe = asyncio.subprocess.PIPE
        command = (sys.executable, "-m", "bench.harness.bulk_clients", *arguments)
        return cls(await asyncio.create_subprocess_exec(*command, stdin=pipe, stdout=pipe))

    async def ask(self, command: str) -> dict[str, Any]:
        assert self._process.stdin is not None
        assert self._process.stdout is not None
        self._process.stdin.write(f"{command}\n".encode())
        totals: dict[str, Any] = json.loads(await self._process.stdout.readline())
        return totals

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
        self.tail = data[-TAIL_BYTES:] or self.tail

    def connection_lost(self, exc: Exception | None) -> None:
        self.lost = True

    @property
    def position(self) -> int:
        """Return the token count in the last event id, `id: 12-…`."""
        mark = self.tail.rpartition(b"\nid: ")[2].partition(b"-")[0]
        return int(mark) if self.tail.count(b"\nid: ") else 0


def request(host: str, number: int, args: argparse.Namespace) -> bytes:
    prompt = [300 + (number + n * 7) % 200 for n in range(args.prompt)]
    body = {"model": "tiny", "prompt": prompt, "max_tokens": args.tokens, "stream": True, "ignore_eos": True}
    return ask(host, {**body, "temperature": 0}, x_infctl_journal=args.journal)


async def serve(args: argparse.Namespace) -> None:
    loop = asyncio.get_running_loop()
    url = urlsplit(args.url)
    readers: list[Reader] = []
    while True:
        command, *rest = (await loop.run_in_executor(None, sys.stdin.readline)).split() or ["close"]
        if command == "close":
            return
        if command == "open":
            await _open(args, url.hostname or "", url.port or 80, readers, int(rest[0]))
        print_totals(count_totals(readers))


async def _open(args: argparse.Namespace, host: str, port: int, readers: list[Reader], count: int) -> None:
    """Open connections in batches until `count` of them have a token."""
    loop = asyncio.get_running_loop()
    while len(readers) < count:
        batch: list[Reader] = []
        for number in range(len(readers), min(count, len(readers) + OPEN_BATCH)):
            batch.append(Reader(request(f"{host}:{port}", number, args)))
            await loop.create_connection(partial(batch.__getitem__, -1), host, port)
        readers += batch
        while any(not reader.frames and not reader.lost for reader in batch):  # noqa: ASYNC110  an event would add work per frame
            await asyncio.sleep(0.05)


def count_totals(readers: list[Reader]) -> dict[str, Any]:
    return {
        "at": time.monotonic(),
        "tokens": sum(reader.position for reader in readers),
    }


def print_totals(totals: dict[str, Any]) -> None:
    sys.stdout.write(json.dumps(totals) + "\n")
    sys.stdout.flush()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--url", required=True)
    parser.add_argument("--prompt", type=int, default=64, help="prompt length in tokens")
    parser.add_argument("--tokens", type=int, default=2000)
    parser.add_argument("--journal", default="")
    asyncio.run(serve(parser.parse_args()))


if __name__ == "__main__":
    main()
