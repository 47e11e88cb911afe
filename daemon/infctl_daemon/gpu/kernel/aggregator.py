"""Aggregates kernel log lines in bounded memory until the event loop takes them.

Invariants: the first line of a kind is due at once, and its repeats as one count 250 ms later; lines that do not fit
are reported as lost records; a GPU's recovery actions (Xid 154) are delivered together and in order, so the latest one
wins.
"""

import math

from infctl.domain.gpu.events import GpuEvent, LineSeen, ReaderChanged, RecordsLost
from infctl.domain.gpu.kernel.line import KernelLine

REPEAT_SECONDS = 0.25
MAX_FULL_KEYS = 2048  # entries with a full key
MAX_COARSE_KEYS = 2560  # including entries keyed without process and text
MAX_ENTRIES = 4096  # including entries keyed only by kind, GPU, Xid and action
MAX_CHANGES = 8

Key = tuple[object, ...]
_NO_NUMBERS = {ord(digit): None for digit in "0123456789abcdefABCDEFx"}
_KEY_TEXT_CHARS = 200


def key_of(line: KernelLine) -> Key:
    """Return the key of equal lines: every significant field, and the text without its numbers."""
    return (
        line.kind,
        line.pci,
        line.xid,
        line.severity,
        line.action,
        line.caused_by,
        line.unit,
        line.status,
        line.link,
        line.pid,
        line.gi,
        line.ci,
        line.switch,
        line.instance,
        line.uuid,
        line.text[:_KEY_TEXT_CHARS].translate(_NO_NUMBERS),
    )


class _Entry:
    __slots__ = ("at", "count", "delivered_at", "due", "line", "replayed", "seq")

    def __init__(self, line: KernelLine, replayed: bool) -> None:
        self.line = line
        self.at = 0.0
        self.seq = -1
        self.replayed = replayed
        self.delivered_at = -math.inf  # monotonic
        self.due = 0.0
        self.count = 0


class LineAggregator:
    """Not thread-safe. `now` is in monotonic seconds."""

    def __init__(self) -> None:
        self._entries: dict[Key, _Entry] = {}
        self._changes: list[ReaderChanged] = []
        self._lost = 0
        self._lost_sent_at = -math.inf
        self._swept_at = -math.inf
        self._waiting: list[_Entry] = []  # entries with a count

    def __len__(self) -> int:
        return len(self._entries)

    @property
    def empty(self) -> bool:
        """Whether nothing awaits delivery."""
        return not (self._waiting or self._lost or self._changes)

    def add(self, line: KernelLine, key: Key, at: float, seq: int, replayed: bool, now: float) -> bool | None:
        """Count one line. Return True if it is due now, False if later, or None if it is already scheduled."""
        entry = self._entries.get((key, True) if replayed else key) or self._find_or_add_entry(line, key, replayed, now)
        if entry is None:
            return self.lose(1, now)
        entry.line = line
        entry.at = at
        entry.seq = seq
        entry.count += 1
        if entry.count > 1:
            return None
        self._waiting.append(entry)
        entry.due = entry.delivered_at + REPEAT_SECONDS
        return entry.due <= now

    def lose(self, count: int, now: float) -> bool:
        """Count lost records. Return True if the report is due now."""
        first = not self._lost
        self._lost += count
        return first and self._lost_sent_at + REPEAT_SECONDS <= now

    def change(self, changed: ReaderChanged) -> None:
        """Queue a reader state change, which is due at once. Only the last few are kept."""
        self._changes = [*self._changes[1 - MAX_CHANGES :], changed]

    def take(self, now: float, everything: bool = False) -> list[GpuEvent]:
        """Return the events that are due, oldest first."""
        events: list[GpuEvent] = [*self._changes]
        self._changes = []
        if self._lost and (everything or self._lost_sent_at + REPEAT_SECONDS <= now):
            events.append(RecordsLost(self._lost))
            self._lost = 0
            self._lost_sent_at = now
        cutoff = math.inf if everything else now
        gpus_with_action = {
            entry.line.pci for entry in self._waiting if entry.due <= cutoff and entry.line.action is not None
        }
        for entry in sorted(self._waiting, key=lambda entry: (entry.seq, entry.at)):
            joins_due_action = entry.line.action is not None and entry.line.pci in gpus_with_action
            if entry.due <= cutoff or joins_due_action:
                events.append(LineSeen(entry.line, entry.at, entry.count, entry.seq, entry.replayed))
                entry.count = 0
                entry.delivered_at = now
        self._waiting = [entry for entry in self._waiting if entry.count]
        self._sweep(now)
        return events

    def due(self) -> float:
        """Return when the next event is due, or infinity."""
        if self._changes:
            return -math.inf
        lost = self._lost_sent_at + REPEAT_SECONDS if self._lost else math.inf
        if not self._waiting:
            return lost
        return min(lost, min(entry.due for entry in self._waiting))

    def _find_or_add_entry(self, line: KernelLine, key: Key, replayed: bool, now: float) -> _Entry | None:
        if len(self._entries) >= MAX_FULL_KEYS:
            self._sweep(now)
        levels: tuple[tuple[Key, int], ...] = (
            (key, MAX_FULL_KEYS),
            (("coarse", line.kind, line.pci, line.xid, line.severity, line.action, line.unit), MAX_COARSE_KEYS),
            (("bare", line.kind, line.pci, line.xid, line.action), MAX_ENTRIES),
        )
        for level_key, max_entries in levels:
            entry_key = (level_key, True) if replayed else level_key
            if (entry := self._entries.get(entry_key)) is not None:
                return entry
            if len(self._entries) < max_entries:
                entry = self._entries[entry_key] = _Entry(line, replayed)
                return entry
        return None

    def _sweep(self, now: float) -> None:
        """Drop idle entries, but not on every call: a storm of distinct lines causes a `take` for each."""
        if now < self._swept_at + REPEAT_SECONDS:
            return
        self._swept_at = now
        idle = [
            key
            for key, entry in self._entries.items()
            if not entry.count and entry.delivered_at + REPEAT_SECONDS <= now
        ]
        for key in idle:
            del self._entries[key]
