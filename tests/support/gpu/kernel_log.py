"""Kernel log records and a minimal parser, for tests of the log reader."""

import asyncio
import re
import time
from collections.abc import Callable
from dataclasses import dataclass, field

from infctl.domain.gpu.events import GpuEvent, LineSeen, ReaderChanged, RecordsLost
from infctl.domain.gpu.kernel.line import KernelLine, LineKind

_XID = re.compile(r"NVRM: Xid \(([0-9a-f:]+)\): (\d+)(?:, pid=(\d+))?(?:, (.*))?")
_VERDICT = re.compile(r"from 0x(\d) to 0x(\d)")


@dataclass(frozen=True)
class PlainRecord:
    facility: int
    text: str


def split(raw: bytes) -> PlainRecord | None:
    head, _, text = raw.partition(b";")
    return PlainRecord(int(head.split(b",")[0]) >> 3, text.partition(b"\n")[0].decode())


def parse(text: str) -> KernelLine | None:
    if "poison" in text:
        raise RuntimeError("a bug in the parser")
    match = _XID.match(text)
    if match is None:
        return None
    pci, number, pid, rest = match.groups()
    verdict = _VERDICT.search(rest or "")
    return KernelLine(
        LineKind.XID,
        pci,
        int(number),
        rest or "",
        pid=int(pid) if pid else None,
        action=(int(verdict[1]), int(verdict[2])) if verdict else None,
    )


def concerns(raw: bytes) -> bool:
    return b"NVRM" in raw


def raw(seq: int, message: str, *, prio: int = 4, usec: int | None = None) -> bytes:
    stamp = int(time.monotonic() * 1e6) if usec is None else usec
    return f"{prio},{seq},{stamp},-;{message}\n".encode()


def xid(seq: int, number: int, gpu: int = 0, text: str = "x", *, pid: int = 7, usec: int | None = None) -> bytes:
    return raw(seq, f"NVRM: Xid (00000000:{gpu:02x}:00): {number}, pid={pid}, {text}", usec=usec)


@dataclass
class EventLog:
    """What was told, in order."""

    events: list[GpuEvent] = field(default_factory=list)

    def record(self, events: list[GpuEvent]) -> None:
        self.events.extend(events)

    @property
    def lines(self) -> list[LineSeen]:
        return [e for e in self.events if isinstance(e, LineSeen)]

    @property
    def xids(self) -> list[int | None]:
        return [e.line.xid for e in self.lines]

    @property
    def changes(self) -> list[bool]:
        return [e.up for e in self.events if isinstance(e, ReaderChanged)]

    @property
    def lost(self) -> int:
        return sum(e.count for e in self.events if isinstance(e, RecordsLost))

    def count(self) -> int:
        return sum(e.count for e in self.lines)


async def until(condition: Callable[[], object], seconds: float = 45.0) -> None:
    deadline = time.monotonic() + seconds
    while not condition():
        assert time.monotonic() < deadline, "it did not come true"
        await asyncio.sleep(0.005)
