"""Filters, parses and aggregates raw kernel log records into GPU events.

Invariants: only the kernel facility counts, because anyone can write the others; gaps in the sequence numbers are
counted; a position is saved only after the lines before it were delivered, except for repeat counts.
"""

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
_MAX_HEADER_BYTES = 200  # longest record header accepted
_SEQ_LIMIT = 1 << 63
_MAX_CACHED_LINES = 1024  # size of the parse cache
_MAX_CACHED_LINE_BYTES = 1024
_FORGERY_WARNING_SECONDS = 60.0  # seconds between warnings about forged records

ParsedLine = tuple[KernelLine | None, Key]
_NO_LINE: ParsedLine = (None, ())
_NOT_CACHED: ParsedLine = (None, ("unseen",))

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

    `position` is where the previous run stopped. Without one, records older than this run are `replayed`.
    `offer_position` receives each position up to which everything was delivered.
    """

    def __init__(
        self,
        position: Position,
        split: Split,
        parse: Parse,
        concerns: Concerns,
        log: Logger,
        wake: Callable[[bool], None],
        offer_position: Callable[[Position], None],
    ) -> None:
        self._split = split
        self._parse = parse
        self._concerns = concerns
        self._log = log
        self._wake = wake
        self._offer_position = offer_position
        self._aggregator = LineAggregator()
        self._lock = threading.Lock()
        self._boot_id = position.boot_id
        self._parse_cache: dict[bytes, ParsedLine] = {}
        self._began = (time.monotonic(), time.time())
        self._mono, self._wall = self._began
        self._resume_seq = self._last_seq = position.seq
        self._cursor = position.cursor
        self._fresh = position.seq < 0
        self._backlog = True
        self._newest_seq = -1  # highest sequence number since the log was opened
        self._already_lost = 0  # lost records that the next gap must not count again
        self._in_flight = False
        self._taken_position: Position | None = None
        self._warned_malformed = False
        self._forged = 0
        self._forged_logged = -_FORGERY_WARNING_SECONDS
        self.lost = 0
        self.records = 0

    @property
    def position(self) -> Position:
        return Position(boot_id=self._boot_id, seq=self._last_seq, cursor=self._cursor)

    @property
    def backlog(self) -> bool:
        """Whether records from before the log was opened are still being read."""
        return self._backlog

    def opened(self) -> None:
        """Start or restart reading: skip delivered records, and count missing ones as a gap."""
        self._resume_seq = self._last_seq
        self._newest_seq = -1
        self._backlog = True
        self._warned_malformed = False
        self.tick()

    def tick(self) -> None:
        """Read the clocks. Records until the next tick share this time."""
        self._mono = time.monotonic()
        self._wall = time.time()

    def save_position(self) -> None:
        """Save the position, unless events await delivery."""
        with self._lock:
            if not self._in_flight and self._aggregator.empty:
                self._offer_position(self.position)

    def drained(self) -> bool:
        """Mark the backlog as read. Return False if the saved position is beyond the log's end, and so invalid."""
        self._backlog = False
        self._fresh = False
        return not 0 <= self._newest_seq < self._resume_seq

    def forget(self) -> None:
        """Discard the saved position and read the whole log, as after a reboot."""
        self._resume_seq = self._last_seq = self._newest_seq = -1
        self._cursor = ""
        self._fresh = True
        self._backlog = True

    def record(self, raw: bytes) -> None:
        """Handle one raw /dev/kmsg record."""
        self.records += 1
        head, separator, message = raw.partition(b";")
        try:
            level, number, stamp, _ = head.split(b",", 3)
            seq = int(number)
            usec = int(stamp)
        except ValueError:
            seq = -1
        if not separator or not 0 <= seq < _SEQ_LIMIT or len(head) > _MAX_HEADER_BYTES:
            return self.report_malformed(raw, "not a kernel log record")
        if seq > self._newest_seq:
            self._newest_seq = seq
        if seq <= self._resume_seq:
            return None
        if seq != self._last_seq + 1:
            self._count_gap(seq)
        if self._concerns(message):
            if level in _KERNEL:
                self._add_record(raw, message, seq, usec)
            else:
                self._report_forgery(raw)
        self._last_seq = seq
        return None

    def entry(self, text: str, kernel: bool, at: float, replayed: bool, cursor: str) -> None:
        """Handle one journal entry. `at` is Unix time; `kernel` means that the kernel wrote it."""
        self.records += 1
        raw = text.encode(errors="replace")
        if self._concerns(raw):
            line = self._parse_text(text)
            if line is not None and kernel:
                self._add(line, key_of(line), min(at, self._wall), -1, replayed)
            elif line is not None:
                self._report_forgery(raw)
        self._cursor = cursor or self._cursor

    def inject(self, message: str) -> None:
        """Inject a message as if the kernel had just logged it. Thread-safe."""
        line = self._parse_text(message)
        if line is not None:
            self._add(line, key_of(line), time.time(), -1, False)

    def is_before_start(self, mono: float | None, wall: float | None) -> bool:
        """Check whether a timestamp precedes this run."""
        if mono is not None:
            return mono < self._began[0]
        return wall is not None and wall < self._began[1]

    def lose(self, count: int, known_gap: bool = False) -> None:
        """Count unreadable records. With `known_gap`, they will also appear as a sequence gap."""
        self.lost += count
        if known_gap:
            self._already_lost += count
        with self._lock:
            is_due = self._aggregator.lose(count, self._mono)
            self._wake(is_due)

    def change(self, changed: ReaderChanged) -> None:
        with self._lock:
            self._aggregator.change(changed)
            self._wake(True)

    def take(self, everything: bool = False) -> list[GpuEvent]:
        """Return the events that are due. Call `confirm_delivery` after delivering them."""
        with self._lock:
            events = self._aggregator.take(time.monotonic(), everything)
            self._in_flight = True
            self._taken_position = self.position
            return events

    def confirm_delivery(self) -> float:
        """Confirm delivery. Return the monotonic time at which more is due, or infinity."""
        with self._lock:
            self._in_flight = False
            if self._taken_position is not None:
                self._offer_position(self._taken_position)
            return self._aggregator.due()

    def _count_gap(self, seq: int) -> None:
        missing = seq - self._last_seq - 1 - self._already_lost if self._last_seq >= 0 else 0
        self._already_lost = 0
        if missing > 0:
            self.lose(missing)

    def _add_record(self, raw: bytes, message: bytes, seq: int, usec: int) -> None:
        parsed = self._parse_cache.get(message, _NOT_CACHED)
        if parsed is _NOT_CACHED:
            parsed = self._parse_record(raw)
            if len(message) <= _MAX_CACHED_LINE_BYTES:
                if len(self._parse_cache) >= _MAX_CACHED_LINES:
                    self._parse_cache.clear()
                self._parse_cache[message] = parsed
        line, key = parsed
        if line is None:
            return
        if self._backlog:  # the kernel's clock can be off by seconds, so use it only for old records
            age = max(0.0, self._mono - usec / 1e6)
            replayed = self._fresh and usec / 1e6 < self._began[0]
            self._add(line, key, self._wall - age, seq, replayed)
        else:
            self._add(line, key, self._wall, seq, False)

    def _parse_record(self, raw: bytes) -> ParsedLine:
        try:
            record = self._split(raw)
        except Exception:
            record = None
        if record is None:
            self.report_malformed(raw, "malformed kernel log record")
            return _NO_LINE
        line = self._parse_text(record.text) if record.facility == 0 else None
        return _NO_LINE if line is None else (line, key_of(line))

    def _parse_text(self, text: str) -> KernelLine | None:
        try:
            return self._parse(text)
        except Exception:
            if not self._warned_malformed:
                self._log.exception("could not parse a kernel log line", line=text[:256])
            self._warned_malformed = True
            self.lose(1)
            return None

    def _add(self, line: KernelLine, key: Key, at: float, seq: int, replayed: bool) -> None:
        with self._lock:
            is_due = self._aggregator.add(line, key, at, seq, replayed, self._mono)
            if is_due is not None:
                self._wake(is_due)

    def report_malformed(self, raw: bytes, message: str) -> None:
        if not self._warned_malformed:
            self._log.warning(message, record=repr(raw[:128]))
        self._warned_malformed = True
        if self._concerns(raw):  # it concerns a GPU, so trigger a sample
            self.lose(1)

    def _report_forgery(self, raw: bytes) -> None:
        self._forged += 1
        if self._mono < self._forged_logged + _FORGERY_WARNING_SECONDS:
            return
        self._forged_logged = self._mono
        self._log.warning(
            "ignoring lines from user space that imitate the GPU driver",
            lines=self._forged,
            record=repr(raw[:128]),
        )
        self._forged = 0
