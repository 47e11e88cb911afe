"""Extracts, classifies and summarises the GPU lines of a kernel log.

Invariant: memory use is bounded for a log of any length.
"""

import re
from collections.abc import Iterator
from dataclasses import dataclass, field

from infctl.adapters.saved_kernel_log import SavedKernelLog
from infctl.config.xid_catalogue import load
from infctl.domain.gpu.kernel.line import KernelLine, LineKind
from infctl.domain.gpu.kernel.parse import parse_stream
from infctl.domain.gpu.types import FaultClass
from infctl.domain.gpu.xid.meaning import XidMeaning

_TIME = re.compile(
    r"(?:kern +:[a-z]+ *: +)?(?:\[ *([^\[\]]{3,40})\]|([A-Z][a-z]{2} [ 0-9][0-9] [0-9:]{8})"
    r"|([0-9]{4}-[0-9]{2}-[0-9T:.,+Z-]{8,30})|[0-9]{1,20},[0-9]{1,20},([0-9]{1,20}),)",
    re.ASCII,
)
_MAX_ROWS = 10_000
_MAX_PIDS = 1_000


@dataclass(frozen=True, slots=True)
class LogEntry:
    """A classified line. `time` is its timestamp as logged, or ""."""

    number: int
    time: str
    line: KernelLine
    meaning: XidMeaning


def read_log(log: SavedKernelLog) -> Iterator[LogEntry]:
    """Yield every line that concerns a GPU."""
    catalogue = load()
    for _, line in parse_stream(log):
        yield LogEntry(log.number, _parse_timestamp(log.text.lstrip()), line, catalogue.of_line(line))


@dataclass(slots=True)
class SummaryRow:
    """Lines that differ only in process and text, with at most `_MAX_PIDS` pids."""

    first: LogEntry
    count: int = 0
    pids: dict[int, None] = field(default_factory=dict)


@dataclass(slots=True)
class Summary:
    """Lines grouped by GPU, Xid and class, in order of appearance. `left_out` counts lines beyond the row limit."""

    rows: dict[tuple[str, LineKind, int | None, str, FaultClass], SummaryRow] = field(default_factory=dict)
    lines: int = 0
    left_out: int = 0

    def add(self, entry: LogEntry) -> None:
        line = entry.line
        if line.kind is LineKind.UUID_MAP:
            return
        self.lines += 1
        key = (line.pci, line.kind, line.xid, entry.meaning.name, entry.meaning.fault_class)
        row = self.rows.get(key)
        if row is None:
            if len(self.rows) >= _MAX_ROWS:
                self.left_out += 1
                return
            row = self.rows[key] = SummaryRow(entry)
        row.count += 1
        if line.pid is not None and len(row.pids) < _MAX_PIDS:
            row.pids[line.pid] = None

    @property
    def gpus(self) -> int:
        return len({pci for pci, kind, *_ in self.rows if pci and kind is not LineKind.SXID})

    @property
    def worst(self) -> FaultClass:
        return max((key[-1] for key in self.rows), key=lambda verdict: verdict.weight, default=FaultClass.IGNORE)


def _parse_timestamp(text: str) -> str:
    match = _TIME.match(text)
    if match is None:
        return ""
    bracketed, syslog, iso, usec = match.groups()
    return bracketed or syslog or iso or f"{int(usec) / 1e6:.6f}"
