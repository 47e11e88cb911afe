"""Counts the events of a recent period by name, such as a launch's failed attempts."""

from collections import Counter, deque

WINDOW = 60.0  # seconds; reports show rates per minute
STEPS = 12  # parts of the window whose counts expire together


class RecentCounts[Name]:
    """Events of the last `window` seconds. Times are monotonic seconds."""

    def __init__(self, window: float = WINDOW) -> None:
        self.window = window
        self._steps: deque[tuple[float, Counter[Name]]] = deque(maxlen=STEPS + 1)

    def add(self, name: Name, now: float, count: int = 1) -> None:
        if not self._steps or now - self._steps[-1][0] >= self.window / STEPS:
            self._steps.append((now, Counter()))
        self._steps[-1][1][name] += count

    def totals(self, now: float) -> Counter[Name]:
        totals: Counter[Name] = Counter()
        for began_at, counts in self._steps:
            if now - began_at < self.window:
                totals.update(counts)
        return totals
