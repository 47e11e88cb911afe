"""A client process for any router that opens N streams and records when frames arrive, without parsing them.

It prints `open` once every stream has `--frames` frames, then reads the time of the fault (monotonic seconds) and a
timeout from stdin. When all streams have resumed or closed, or the timeout expires, it prints the results as JSON.
"""

import argparse
import asyncio
import json
import sys
import time
from collections.abc import Mapping, Sequence
from itertools import pairwise
from typing import Any

FRAME = b"data: {"
OPEN_BATCH = 100  # new requests at once
RESUMED_FRAMES = 15  # frames after the fault that show a stream has resumed


class Arrivals:
    """A handle on the client process."""

    def __init__(self, process: asyncio.subprocess.Process) -> None:
        self._process = process

    @classmethod
    async def open(
        cls,
        port: int,
        body: Mapping[str, Any],
        headers: Mapping[str, str],
        *,
        streams: int,
        frames: int,
        prompt: int = 64,
    ) -> Arrivals:
        """Start the clients and wait until their streams flow. Raises TimeoutError."""
        arguments = ["--port", str(port), "--streams", str(streams), "--frames", str(frames), "--prompt", str(prompt)]
        arguments += ["--body", json.dumps(body), "--headers", json.dumps(headers)]
        pipe = asyncio.subprocess.PIPE
        command = (sys.executable, "-m", "bench.recovery.arrivals", *arguments)
        process = await asyncio.create_subprocess_exec(*command, stdin=pipe, stdout=pipe, limit=2**26)
        clients = cls(process)
        try:
            async with asyncio.timeout(90):
                assert process.stdout is not None
                if await process.stdout.readline() != b"open\n":
                    raise RuntimeError("the client process exited before its streams started")
        except BaseException:
            await clients.close()
            raise
        return clients

    async def after_fault(self, at: float, timeout_s: float) -> list[dict[str, Any]]:
        """Report the fault's time; return each stream's `sent`, `times` (monotonic seconds) and `cut`."""
        out, _ = await self._process.communicate(f"{at!r} {timeout_s}\n".encode())
        streams: list[dict[str, Any]] = json.loads(out)
        return streams

    async def close(self) -> None:
        if self._process.returncode is None:
            self._process.kill()
            await self._process.wait()


def pause(times: Sequence[float], fault_at: float) -> float | None:
    """Return a stream's gap at the fault in seconds, minus its median ITL, or None if it never resumed.

    Frames in flight still arrive, so the gap may start slightly after the fault.
    """
    if sum(at > fault_at for at in times) < RESUMED_FRAMES:
        return None
    steps = sorted(b - a for a, b in pairwise(times) if b <= fault_at)
    usual = steps[len(steps) // 2]
    return max(b - a for a, b in pairwise(times) if b > fault_at and a <= fault_at + 2 * usual) - usual


class Reader(asyncio.Protocol):
    """One stream. `times` has an entry for each read that contained frames."""

    def __init__(self, request: bytes) -> None:
        self.request = request
        self.sent = 0.0
        self.times: list[float] = []
        self.tail = b""
        self.lost = False

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        assert isinstance(transport, asyncio.Transport)
        self.sent = time.monotonic()
        transport.write(self.request)

    def data_received(self, data: bytes) -> None:
        if FRAME in data:
            self.times.append(time.monotonic())
        self.tail = data

    def connection_lost(self, exc: Exception | None) -> None:
        self.lost = True

    def resumed(self, since: float) -> bool:
        return self.lost or (len(self.times) > RESUMED_FRAMES and self.times[-RESUMED_FRAMES] > since)


def request(args: argparse.Namespace, number: int) -> bytes:
    """Build a request with a unique prompt, to avoid prefix cache hits."""
    prompt = [300 + number % 200, 300 + number // 200, *(300 + n * 7 % 200 for n in range(args.prompt - 2))]
    raw = json.dumps({**json.loads(args.body), "prompt": prompt}).encode()
    head = "".join(f"{name}: {value}\r\n" for name, value in json.loads(args.headers).items())
    return (
        f"POST /v1/completions HTTP/1.1\r\nhost: 127.0.0.1\r\ncontent-type: application/json\r\n{head}"
        f"content-length: {len(raw)}\r\nconnection: close\r\n\r\n"
    ).encode() + raw


async def serve(args: argparse.Namespace) -> None:
    loop = asyncio.get_running_loop()
    readers = [Reader(request(args, number)) for number in range(args.streams)]
    for first in range(0, len(readers), OPEN_BATCH):
        batch = readers[first : first + OPEN_BATCH]
        for reader in batch:
            await loop.create_connection(lambda protocol=reader: protocol, "127.0.0.1", args.port)  # type: ignore[misc]
        while any(not reader.times and not reader.lost for reader in batch):  # noqa: ASYNC110
            await asyncio.sleep(0.02)
    while any(len(reader.times) < args.frames and not reader.lost for reader in readers):  # noqa: ASYNC110
        await asyncio.sleep(0.02)
    print("open", flush=True)
    fault_at, timeout_s = map(float, (await loop.run_in_executor(None, sys.stdin.readline)).split())
    until = fault_at + timeout_s
    while time.monotonic() < until and not all(reader.resumed(fault_at) for reader in readers):  # noqa: ASYNC110
        await asyncio.sleep(0.05)
    streams = [
        {"sent": reader.sent, "times": reader.times, "cut": reader.lost and b"[DONE]" not in reader.tail}
        for reader in readers
    ]
    print(json.dumps(streams))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    for name in ("--port", "--streams", "--frames", "--prompt"):
        parser.add_argument(name, type=int, required=True)
    parser.add_argument("--body", required=True, help="request body as JSON, without the prompt")
    parser.add_argument("--headers", required=True, help="request headers as JSON")
    asyncio.run(serve(parser.parse_args()))


if __name__ == "__main__":
    main()
