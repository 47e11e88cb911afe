"""Measures a kernel log storm: one process writes to a packet pipe, and another reads it as a node daemon does.

`storm` starts both as `python -m bench.node.gpu_storm write|read KIND LINES FD`. The log has 29 findings, nine of which
appear in only one line. KIND is `equal` (one text per finding), `texts` (every line differs) or `pids` (every line also
names a different process).
"""

import asyncio
import json
import os
import subprocess
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import suppress
from fcntl import F_SETPIPE_SZ, fcntl
from pathlib import Path
from typing import Any

import psutil

from infctl.domain.gpu.events import GpuEvent, LineSeen, ReaderChanged, RecordsLost
from infctl.domain.gpu.kernel.parse import concerns_gpu, parse_message
from infctl.domain.gpu.kernel.record import split_record
from infctl_daemon.gpu.kernel.reader import KernelLog
from infctl_daemon.runtime import log as logs

KINDS = ("equal", "texts", "pids")
DEADLINE = 180.0
_PIPE = 1 << 20
Finding = tuple[str, int]  # address, Xid
OFTEN: tuple[Finding, ...] = tuple(
    [(f"0000:{16 + gpu:02x}:00", xid) for xid in (13, 31) for gpu in range(8)]
    + [(f"0000:{16 + gpu:02x}:00", 48) for gpu in range(4)]
)
ONCE: tuple[Finding, ...] = tuple(
    [(f"0000:{16 + gpu:02x}:00", 79) for gpu in range(5)] + [(f"0000:{20 + gpu:02x}:00", 48) for gpu in range(4)]
)


def findings(lines: int) -> Iterator[Finding]:
    """Yield the finding that each line belongs to."""
    once = {(number + 1) * lines // 10: finding for number, finding in enumerate(ONCE)}
    often = 0
    for seq in range(lines):
        if seq in once:
            yield once[seq]
        else:
            yield OFTEN[often % len(OFTEN)]
            often += 1


async def storm(kind: str, lines: int) -> dict[str, Any]:
    """Run one storm and return the reader's results."""
    read, write = os.pipe2(os.O_DIRECT | os.O_CLOEXEC)
    with suppress(OSError):
        fcntl(write, F_SETPIPE_SZ, _PIPE)
    command = [sys.executable, "-m", "bench.node.gpu_storm"]
    reader = writer = None
    try:
        reader = await asyncio.create_subprocess_exec(
            *command, "read", kind, str(lines), str(read), pass_fds=(read,), stdout=subprocess.PIPE
        )
        assert reader.stdout is not None
        await asyncio.wait_for(reader.stdout.readline(), 30)
        writer = await asyncio.create_subprocess_exec(
            *command, "write", kind, str(lines), str(write), pass_fds=(write,)
        )
        figures = json.loads(await asyncio.wait_for(reader.stdout.readline(), DEADLINE + 30))
        await asyncio.wait_for(writer.wait(), 30)
        return {"lines": lines, **figures}
    finally:
        for process in (reader, writer):
            if process is not None and process.returncode is None:
                process.kill()
                await process.wait()
        os.close(read)
        os.close(write)


def write(kind: str, lines: int, fd: int) -> None:
    usec = int(time.clock_gettime(time.CLOCK_BOOTTIME) * 1e6)
    for seq, (pci, xid) in enumerate(findings(lines), 1):
        pid = 1000 + seq if kind == "pids" else 4242
        text = "Out Of Range Address" if kind == "equal" else f"ESR 0x{seq * 2654435761 & 0xFFFFFFFF:08x}=0x{seq:x}"
        message = f"NVRM: Xid (PCI:{pci}): {xid}, pid={pid}, name=sglang::schedul, {text}"
        os.write(fd, f"4,{seq},{usec},-;{message}\n".encode())


class Reader:
    """Counts the reported events; `all` is set once every line is accounted for."""

    def __init__(self, lines: int) -> None:
        self.lines = lines
        self.counts: Counter[Finding] = Counter()
        self.lost = 0
        self.first = 0.0
        self.events = 0
        self.up = asyncio.Event()
        self.all = asyncio.Event()

    def on_events(self, events: list[GpuEvent]) -> None:
        for event in events:
            if isinstance(event, LineSeen) and event.line.xid is not None:
                self.first = self.first or time.monotonic()
                self.events += 1
                self.counts[event.line.pci.removeprefix("0000"), event.line.xid] += event.count
            elif isinstance(event, RecordsLost):
                self.lost += event.count
            elif isinstance(event, ReaderChanged) and event.up:
                self.up.set()
        if self.counts.total() + self.lost >= self.lines:
            self.all.set()


async def read(kind: str, lines: int, fd: int) -> dict[str, Any]:
    logs.configure("warning")
    reader = Reader(lines)
    with tempfile.TemporaryDirectory(prefix="infctl-bench-") as folder:
        log = KernelLog(
            f"/proc/self/fd/{fd}", Path(folder), reader.on_events, logs.get("bench"),
            split=split_record, parse=parse_message, concerns=concerns_gpu, journalctl="",
        )  # fmt: skip
        log.start()
        await asyncio.wait_for(reader.up.wait(), 30)
        await asyncio.sleep(0.3)
        Path("/proc/self/clear_refs").write_text("5")  # resets the peak resident size
        before = psutil.Process().memory_info().rss
        cpu = time.process_time()
        print("ready", flush=True)
        with suppress(TimeoutError):
            await asyncio.wait_for(reader.all.wait(), DEADLINE)
        took = time.monotonic() - reader.first
        cpu = time.process_time() - cpu
        peak = _peak()
        await log.close()
    expected = Counter(findings(lines))
    return {
        "counted": reader.counts.total(),
        "dropped": reader.lost,
        "findings": len(reader.counts),
        "wrong_counts": sum(reader.counts[finding] != count for finding, count in expected.items()),
        "told": reader.events,
        "records_per_s": round(reader.counts.total() / took),
        "records_per_cpu_s": round(reader.counts.total() / cpu),
        "rss_mb": round(before / 2**20, 1),
        "rss_growth_mb": round((peak - before) / 2**20, 1),
    }


def _peak() -> int:
    """Return this process's peak resident size in bytes."""
    line = next(row for row in Path("/proc/self/status").read_text().splitlines() if row.startswith("VmHWM"))
    return int(line.split()[1]) * 1024


def main(role: str, kind: str, lines: str, fd: str) -> None:
    if role == "write":
        write(kind, int(lines), int(fd))
    else:
        print(json.dumps(asyncio.run(read(kind, int(lines), int(fd)))), flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
