"""Load generator for one router: runs N concurrent streams and measures CPU per frame, ITL and TTFT.

Each measurement gets its own process. All streams open together, which is timed separately. The measured window starts
`SETTLE` steps after the last first frame; frame counts and CPU times are both read here, at its start and end. The
streams then continue until stdin closes, while `measure` probes TTFT.
"""

import asyncio
import json
import ssl
import sys
import time
from dataclasses import asdict, dataclass, field
from typing import Any, cast

import uvloop

from bench.gateway.first_token import FRAME, probe
from bench.harness.report import quantile

TAIL_BYTES = 500  # bytes kept from the last read
SETTLE = 10  # steps of the engine
IDLE_CPU_SHARE = 0.1  # of a core


@dataclass
class Load:
    """The parameters of one measurement.

    `body` is the request without its prompt, and `short` overrides it for one-token requests. `counted` lists the pids
    whose CPU time is read, by component.
    """

    port: int
    path: str
    body: dict[str, Any]
    short: dict[str, Any]
    prompt: str  # the field that takes token ids, if any
    headers: dict[str, str]
    streams: int
    seconds: float
    counted: dict[str, list[int]] = field(default_factory=dict)
    step: float = 0.01  # seconds per engine step
    probing: float = 3.0  # seconds of TTFT probes
    timeout: float = 60.0
    ca: str = ""  # with it, streams use TLS and TTFT is not probed


_buffer = bytearray(256 * 1024)  # shared by all readers; a plain Protocol allocates for every read
_view = memoryview(_buffer)


class Reader(asyncio.BufferedProtocol):
    """Counts frames and records the gaps between them."""

    __slots__ = ("first", "frames", "gaps", "last", "request", "sent", "tail", "transport")

    def __init__(self, request: bytes) -> None:
        self.request = request
        self.frames = 0
        self.sent = self.first = self.last = 0.0
        self.gaps: list[float] = []
        self.tail = b""
        self.transport: asyncio.Transport | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = transport = cast("asyncio.Transport", transport)  # uvloop's is not a subclass
        self.sent = time.monotonic()
        transport.write(self.request)

    def get_buffer(self, sizehint: int) -> memoryview:
        return _view

    def buffer_updated(self, size: int) -> None:
        self.tail = bytes(_buffer[max(0, size - TAIL_BYTES) : size])
        if not (new_frames := _buffer.count(FRAME, 0, size)):
            return
        now = time.monotonic()
        self.frames += new_frames
        if self.first:
            self.gaps.append(now - self.last)
        else:
            self.first = now
        self.last = now


def request(load: Load, number: int, **overrides: Any) -> bytes:
    """Build an HTTP request; `overrides` overrides fields of the body."""
    body = {**load.body, **overrides}
    if load.prompt:
        body[load.prompt] = [300 + (number + n * 7) % 200 for n in range(32)]
    raw = json.dumps(body).encode()
    head = "".join(f"{name}: {value}\r\n" for name, value in load.headers.items())
    return (
        f"POST {load.path} HTTP/1.1\r\nhost: 127.0.0.1\r\ncontent-type: application/json\r\n{head}"
        f"content-length: {len(raw)}\r\nconnection: close\r\n\r\n"
    ).encode() + raw


def _cpu(parts: dict[str, list[int]]) -> dict[str, float]:
    def spent(pid: int) -> float:
        """Read the process's CPU clock (see clock_getcpuclockid(3)); ticks are too coarse."""
        return time.clock_gettime(~pid << 3 | 2)

    return {part: sum(map(spent, pids)) for part, pids in parts.items()} | {"client": time.process_time()}


async def run(load: Load) -> dict[str, Any]:
    loop = asyncio.get_running_loop()
    readers = [Reader(request(load, number)) for number in range(load.streams)]
    tls = ssl.create_default_context(cafile=load.ca) if load.ca else None
    for reader in readers:
        await loop.create_connection(lambda protocol=reader: protocol, "127.0.0.1", load.port, ssl=tls)
    while any(not reader.frames for reader in readers):
        if refused := [
            reader.tail
            for reader in readers
            if not reader.frames and reader.transport and reader.transport.is_closing()
        ]:
            raise RuntimeError(f"{len(refused)} streams ended without a frame, the first with {refused[0]!r}")
        await asyncio.sleep(0.02)
    await asyncio.sleep(SETTLE * load.step)
    before = _cpu(load.counted)
    frames = sum(reader.frames for reader in readers)
    began = time.monotonic()
    for reader in readers:
        reader.gaps.clear()
    await asyncio.sleep(load.seconds)
    after = _cpu(load.counted)
    seconds = time.monotonic() - began
    frames = sum(reader.frames for reader in readers) - frames
    gaps = [gap for reader in readers for gap in reader.gaps]
    print("counted", flush=True)
    await asyncio.to_thread(sys.stdin.read)
    cut = sum(
        reader.transport is None or (reader.transport.is_closing() and b"[DONE]" not in reader.tail)
        for reader in readers
    )
    for reader in readers:
        if reader.transport is not None:
            reader.transport.abort()
    return {
        "frames": frames,
        "frames_per_s": frames / seconds,
        "cut": cut,
        "cpu_us": {part: (after[part] - before[part]) * 1e6 / frames for part in after},
        "cpu_share": {part: (after[part] - before[part]) / seconds for part in after},
        "opening_ttft_p50_ms": quantile([reader.first - reader.sent for reader in readers], 0.5) * 1000.0,
        "itl_p50_ms": quantile(gaps, 0.5) * 1000.0,
        "itl_p99_ms": quantile(gaps, 0.99) * 1000.0,
    }


async def _wait_idle(counted: dict[str, list[int]]) -> None:
    """Wait up to ten seconds until the processes are idle, so that cleanup does not affect the next round."""
    for _ in range(100):
        before = sum(_cpu(counted).values())
        await asyncio.sleep(0.1)
        if sum(_cpu(counted).values()) - before < IDLE_CPU_SHARE * 0.1:
            return


async def measure(load: Load) -> dict[str, Any]:
    """Execute `run` in a separate process, and probe TTFT while its streams are open."""
    command = (sys.executable, "-m", "bench.gateway.frame_load", json.dumps(asdict(load)))
    pipe = asyncio.subprocess.PIPE
    process = await asyncio.create_subprocess_exec(*command, stdin=pipe, stdout=pipe)
    assert process.stdin is not None and process.stdout is not None
    waits = []
    try:
        async with asyncio.timeout(load.timeout + 10):
            if await process.stdout.readline() and not load.ca:
                waits = await asyncio.to_thread(
                    probe, load.port, lambda number: request(load, 1000 + number, **load.short), load.step, load.probing
                )
            process.stdin.close()
            out, _ = await process.communicate()
    finally:
        if process.returncode is None:
            process.kill()
            await process.wait()
    if process.returncode:
        raise RuntimeError(f"the client process for port {load.port} failed; see its error above")
    await _wait_idle(load.counted)
    return {
        **json.loads(out),
        "ttft_p50_ms": quantile([wait.arrived for wait in waits], 0.5) * 1000.0,
        "ttft_read_p50_ms": quantile([wait.read for wait in waits], 0.5) * 1000.0,
    }


async def main() -> None:
    load = Load(**json.loads(sys.argv[1]))
    async with asyncio.timeout(load.timeout):
        print(json.dumps(await run(load)))


if __name__ == "__main__":
    uvloop.run(main())
