"""Counts the events of the last minute by launch, such as ended and failed attempts."""

from __future__ import annotations

from collections import Counter, deque

WINDOW = 60.0
STEP = 5.0  # seconds of counts that expire together


class RecentCounts:
    """Events by launch. Times are monotonic seconds."""

    def __init__(self) -> None:
        self._steps: deque[tuple[float, Counter[str]]] = deque(maxlen=int(WINDOW / STEP) + 1)

    def add(self, launch: str, now: float) -> None:
        if not self._steps or now - self._steps[-1][0] >= STEP:
            self._steps.append((now, Counter()))
        self._steps[-1][1][launch] += 1

    def totals(self, now: float) -> Counter[str]:
        found: Counter[str] = Counter()
        for at, counts in self._steps:
            if now - at < WINDOW:
                found.update(counts)
        return found
