"""Recent latency and throughput of each group, for sparklines. Bounded, and dropped with the group."""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, field

from infctl.view.state.load import group_traffic
from infctl.view.state.snapshot import Snapshot

POINTS = 60
EVERY = 2.0  # seconds; the gateways' reporting interval


@dataclass(slots=True)
class Series:
    """TTFT and ITL in milliseconds and tokens per second, newest last. Missing samples are 0."""

    first_token: deque[float] = field(default_factory=lambda: deque(maxlen=POINTS))
    between: deque[float] = field(default_factory=lambda: deque(maxlen=POINTS))
    rate: deque[float] = field(default_factory=lambda: deque(maxlen=POINTS))


class History:
    def __init__(self) -> None:
        self.groups: dict[str, Series] = {}
        self._next = 0.0

    def take(self, s: Snapshot, now: float) -> None:
        """Add a sample, at most one per `EVERY` seconds. `now` is monotonic."""
        if now < self._next:
            return
        self._next = now + EVERY
        for name in self.groups.keys() - s.groups.keys():
            del self.groups[name]
        for name in s.groups:
            has = group_traffic(s, name)
            series = self.groups.get(name)
            if series is None:
                if not has.told:
                    continue
                series = self.groups[name] = Series()
            series.first_token.append(has.ttft_ms or 0.0)
            series.between.append(has.itl_ms or 0.0)
            series.rate.append(has.tokens_per_s)
