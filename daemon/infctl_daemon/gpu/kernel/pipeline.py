"""Filters, parses and aggregates raw kernel log records into GPU events.

Invariants: only the kernel facility counts, because anyone can write the others; gaps in the sequence numbers are
counted; a position is saved only after the lines before it were delivered, except for repeat counts.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from typing import Protocol

from infctl.domain.gpu.events import GpuEvent, ReaderChanged
from infctl.domain.gpu.kernel.line import KernelLine
from infctl_daemon.gpu.kernel.aggregator import Key, LineAggregator, key_of
from infctl_daemon.gpu.kernel.position import Position
from infctl_daemon.runtime.log import Logger

_KERNEL = frozenset(str(level).encode() for level in range(8))  # facility 0, priorities 0…7
_HEAD = 200  # longest record header accepted
_SEQ = 1 << 63
_KNOWN = 1024  # size of the parse cache
_KNOWN_BYTES = 1024
_QUIET = 60.0  # seconds between warnings about forged records

Meaning = tuple[KernelLine | None, Key]
_NOTHING: Meaning = (None, ())
_UNSEEN: Meaning = (None, ("unseen",))

Parse = Callable[[str], KernelLine | None]
Concerns = Callable[[bytes], bool]


class KmsgRecord(Protocol):
    """A /dev/kmsg record with its text unescaped."""

    @property
    def facility(self) -> int: ...
    @property
    def text(self) -> str: ...


Split = Callable[[bytes], KmsgRecord | None]


class LogPipeline:
    """Fed by the reader thread and drained by the event loop. `wake(at_once)` schedules a `take`.

    `position` is where the previous run stopped. Without one, records older than this run are `replayed`. `keep`
    receives each position up to which everything was delivered.
    """

    def __init__(
        self,
        position: Position,
        split: Split,
        parse: Parse,
        concerns: Concerns,
        log: Logger,
        wake: Callable[[bool], None],
        keep: Callable[[Position], None],
    ) -> None:
        self._split = split
        self._parse = parse
        self._concerns = concerns
        self._log = log
        self._wake = wake
        self._keep = keep
        self._tally = LineAggregator()
        self._lock = threading.Lock()
        self._boot_id = position.boot_id
        self._known: dict[bytes, Meaning] = {}
        self._began = (time.monotonic(), time.time())
        self._mono, self._wall = self._began
        self._floor = self._last = position.seq
        self._cursor = position.cursor
        self._fresh = position.seq < 0
        self._backlog = True
        self._newest = -1  # highest sequence number since the log was opened
        self._ahead = 0  # lost records that the next gap must not count again
        self._in_flight = False
        self._taken: Position | None = None
        self._junk = False
        self._forged = 0
        self._forged_logged = -_QUIET
        self.lost = 0
        self.records = 0

    @property
    def position(self) -> Position:
        return Position(boot_id=self._boot_id, seq=self._last, cursor=self._cursor)

    @property
    def backlog(self) -> bool:
        """Whether records from before the log was opened are still being read."""
        return self._backlog

    def opened(self) -> None:
        """Start or restart reading: skip delivered records, and count missing ones as a gap."""
        self._floor = self._last
        self._newest = -1
        self._backlog = True
        self._junk = False
        self.tick()

    def tick(self) -> None:
        """Read the clocks. Records until the next tick share this time."""
        self._mono = time.monotonic()
        self._wall = time.time()

    def save_position(self) -> None:
        """Save the position, unless events await delivery."""
        with self._lock:
            if not self._in_flight and self._tally.empty:
                self._keep(self.position)

    def drained(self) -> bool:
        """Mark the backlog as read. Return False if the saved position is beyond the log's end, and so invalid."""
        self._backlog = False
        self._fresh = False
        return not 0 <= self._newest < self._floor

    def forget(self) -> None:
        """Discard the saved position and read the whole log, as after a reboot."""
        self._floor = self._last = self._newest = -1
        self._cursor = ""
        self._fresh = True
        self._backlog = True

    def record(self, raw: bytes) -> None:
        """Handle one raw /dev/kmsg record."""
        self.records += 1
        head, found, message = raw.partition(b";")
        try:
            level, number, stamp, _ = head.split(b",", 3)
            seq, usec = int(number), int(stamp)
        except ValueError:
            seq = -1
        if not found or not 0 <= seq < _SEQ or len(head) > _HEAD:
            return self.strange(raw, "not a kernel log record")
        if seq > self._newest:
            self._newest = seq
        if seq <= self._floor:
            return None
        if seq != self._last + 1:
            self._gap(seq)
        if self._concerns(message):
            if level in _KERNEL:
                self._line(raw, message, seq, usec)
            else:
                self._forgery(raw)
        self._last = seq
        return None

    def entry(self, text: str, kernel: bool, at: float, replayed: bool, cursor: str) -> None:
        """Handle one journal entry. `at` is Unix time; `kernel` means that the kernel wrote it."""
        self.records += 1
        raw = text.encode(errors="replace")
        if self._concerns(raw):
            line = self._parsed(text)
            if line is not None and kernel:
                self._add(line, key_of(line), min(at, self._wall), -1, replayed)
            elif line is not None:
                self._forgery(raw)
        self._cursor = cursor or self._cursor

    def inject(self, message: str) -> None:
        """Inject a message as if the kernel had just logged it. Thread-safe."""
        line = self._parsed(message)
        if line is not None:
            self._add(line, key_of(line), time.time(), -1, False)

    def before(self, mono: float | None, wall: float | None) -> bool:
        """Check whether a timestamp precedes this run."""
        if mono is not None:
            return mono < self._began[0]
        return wall is not None and wall < self._began[1]

    def lose(self, count: int, known_gap: bool = False) -> None:
        """Count unreadable records. With `known_gap`, they will also appear as a sequence gap."""
        self.lost += count
        self._ahead += count if known_gap else 0
        with self._lock:
            soon = self._tally.lose(count, self._mono)
            self._wake(soon)

    def change(self, changed: ReaderChanged) -> None:
        with self._lock:
            self._tally.change(changed)
            self._wake(True)

    def take(self, everything: bool = False) -> list[GpuEvent]:
        """Return the events that are due. Call `confirm_delivery` after delivering them."""
        with self._lock:
            events = self._tally.take(time.monotonic(), everything)
            self._in_flight = True
            self._taken = self.position
            return events

    def confirm_delivery(self) -> float:
        """Confirm delivery. Return the monotonic time at which more is due, or infinity."""
        with self._lock:
            self._in_flight = False
            if self._taken is not None:
                self._keep(self._taken)
            return self._tally.due()

    def _gap(self, seq: int) -> None:
        missing = seq - self._last - 1 - self._ahead if self._last >= 0 else 0
        self._ahead = 0
        if missing > 0:
            self.lose(missing)

    def _line(self, raw: bytes, message: bytes, seq: int, usec: int) -> None:
        seen = self._known.get(message, _UNSEEN)
        if seen is _UNSEEN:
            seen = self._meaning(raw)
            if len(message) <= _KNOWN_BYTES:
                if len(self._known) >= _KNOWN:
                    self._known.clear()
                self._known[message] = seen
        line, key = seen
        if line is None:
            return
        if self._backlog:  # the kernel's clock can be off by seconds, so use it only for old records
            age = max(0.0, self._mono - usec / 1e6)
            replayed = self._fresh and usec / 1e6 < self._began[0]
            self._add(line, key, self._wall - age, seq, replayed)
        else:
            self._add(line, key, self._wall, seq, False)

    def _meaning(self, raw: bytes) -> Meaning:
        try:
            record = self._split(raw)
        except Exception:
            record = None
        if record is None:
            self.strange(raw, "malformed kernel log record")
            return _NOTHING
        line = self._parsed(record.text) if record.facility == 0 else None
        return _NOTHING if line is None else (line, key_of(line))

    def _parsed(self, text: str) -> KernelLine | None:
        try:
            return self._parse(text)
        except Exception:
            if not self._junk:
                self._log.exception("could not parse a kernel log line", line=text[:256])
            self._junk = True
            self.lose(1)
            return None

    def _add(self, line: KernelLine, key: Key, at: float, seq: int, replayed: bool) -> None:
        with self._lock:
            asked = self._tally.add(line, key, at, seq, replayed, self._mono)
            if asked is not None:
                self._wake(asked)

    def strange(self, raw: bytes, what: str) -> None:
        if not self._junk:
            self._log.warning(what, record=repr(raw[:128]))
        self._junk = True
        if self._concerns(raw):  # it concerns a GPU, so trigger a sample
            self.lose(1)

    def _forgery(self, raw: bytes) -> None:
        self._forged += 1
        if self._mono < self._forged_logged + _QUIET:
            return
        self._forged_logged = self._mono
        self._log.warning(
            "ignoring lines from user space that imitate the GPU driver",
            lines=self._forged,
            record=repr(raw[:128]),
        )
        self._forged = 0
