"""Aggregates kernel log lines in bounded memory until the event loop takes them.

Invariants: the first line of a kind is due at once, and its repeats as one count 250 ms later; lines that do not fit
are reported as lost records; a GPU's recovery actions (Xid 154) are delivered together and in order, so the latest one
wins.
"""

from __future__ import annotations

import math

from infctl.domain.gpu.events import GpuEvent, LineSeen, ReaderChanged, RecordsLost
from infctl.domain.gpu.kernel.line import KernelLine

EVERY = 0.25
KEYS = 2048  # entries with a full key
COARSE = 2560  # including entries keyed without process and text
LIMIT = 4096  # including entries keyed only by kind, GPU, Xid and action
CHANGES = 8

Key = tuple[object, ...]
_NO_NUMBERS = {ord(digit): None for digit in "0123456789abcdefABCDEFx"}
_TEXT = 200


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
        line.text[:_TEXT].translate(_NO_NUMBERS),
    )


class _Entry:
    __slots__ = ("at", "count", "due", "line", "replayed", "seq", "told")

    def __init__(self, line: KernelLine, replayed: bool) -> None:
        self.line = line
        self.at = 0.0
        self.seq = -1
        self.replayed = replayed
        self.told = -math.inf  # monotonic
        self.due = 0.0
        self.count = 0


class LineAggregator:
    """Not thread-safe. `now` is in monotonic seconds."""

    def __init__(self) -> None:
        self._entries: dict[Key, _Entry] = {}
        self._changes: list[ReaderChanged] = []
        self._lost = 0
        self._lost_sent = -math.inf
        self._swept = -math.inf
        self._waiting = 0  # entries with a count

    def __len__(self) -> int:
        return len(self._entries)

    @property
    def empty(self) -> bool:
        """Whether nothing awaits delivery."""
        return not (self._waiting or self._lost or self._changes)

    def add(self, line: KernelLine, key: Key, at: float, seq: int, replayed: bool, now: float) -> bool | None:
        """Count one line. Return True if it is due now, False if later, or None if it is already scheduled."""
        entry = self._entries.get((key, True) if replayed else key) or self._place(line, key, replayed, now)
        if entry is None:
            return self.lose(1, now)
        entry.line = line
        entry.at = at
        entry.seq = seq
        entry.count += 1
        if entry.count > 1:
            return None
        self._waiting += 1
        entry.due = entry.told + EVERY
        return entry.due <= now

    def lose(self, count: int, now: float) -> bool:
        """Count lost records. Return True if the report is due now."""
        first = not self._lost
        self._lost += count
        return first and self._lost_sent + EVERY <= now

    def change(self, changed: ReaderChanged) -> None:
        """Queue a reader state change, which is due at once. Only the last few are kept."""
        self._changes = [*self._changes[1 - CHANGES :], changed]

    def take(self, now: float, everything: bool = False) -> list[GpuEvent]:
        """Return the events that are due, oldest first."""
        events: list[GpuEvent] = [*self._changes]
        self._changes = []
        if self._lost and (everything or self._lost_sent + EVERY <= now):
            events.append(RecordsLost(self._lost))
            self._lost = 0
            self._lost_sent = now
        if self._waiting:
            ready = [e for e in self._entries.values() if e.count and (everything or e.due <= now)]
            verdicts = {e.line.pci for e in ready if e.line.action is not None}
            if verdicts:
                ready += [
                    e
                    for e in self._entries.values()
                    if e.count and e.due > now and e.line.action is not None and e.line.pci in verdicts
                ]
            for entry in sorted({id(e): e for e in ready}.values(), key=lambda e: (e.seq, e.at)):
                events.append(LineSeen(entry.line, entry.at, entry.count, entry.seq, entry.replayed))
                entry.count = 0
                entry.told = now
                self._waiting -= 1
        self._sweep(now)
        return events

    def due(self) -> float:
        """Return when the next event is due, or infinity."""
        if self._changes:
            return -math.inf
        lost = self._lost_sent + EVERY if self._lost else math.inf
        if not self._waiting:
            return lost
        return min(lost, min(e.due for e in self._entries.values() if e.count))

    def _place(self, line: KernelLine, key: Key, replayed: bool, now: float) -> _Entry | None:
        if len(self._entries) >= KEYS and now >= self._swept + EVERY:
            self._sweep(now)
        steps: tuple[tuple[Key, int], ...] = (
            (key, KEYS),
            (("coarse", line.kind, line.pci, line.xid, line.severity, line.action, line.unit), COARSE),
            (("bare", line.kind, line.pci, line.xid, line.action), LIMIT),
        )
        for place, room in steps:
            known = (place, True) if replayed else place
            if (entry := self._entries.get(known)) is not None:
                return entry
            if len(self._entries) < room:
                entry = self._entries[known] = _Entry(line, replayed)
                return entry
        return None

    def _sweep(self, now: float) -> None:
        """Drop idle entries, so that their next line is delivered at once."""
        self._swept = now
        idle = [key for key, entry in self._entries.items() if not entry.count and entry.told + EVERY <= now]
        for key in idle:
            del self._entries[key]
