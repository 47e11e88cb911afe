"""Recent latency and throughput of each group, for sparklines. Bounded, and dropped with the group."""

from collections import deque
from dataclasses import dataclass, field

from infctl.view.state.load import group_traffic
from infctl.view.state.snapshot import Snapshot

MAX_SAMPLES = 60
SAMPLE_SECONDS = 2.0  # seconds; the gateways' reporting interval


@dataclass(slots=True)
class Series:
    """TTFT and ITL in milliseconds and tokens per second, newest last. Missing samples are 0."""

    ttft_ms: deque[float] = field(default_factory=lambda: deque(maxlen=MAX_SAMPLES))
    itl_ms: deque[float] = field(default_factory=lambda: deque(maxlen=MAX_SAMPLES))
    rate: deque[float] = field(default_factory=lambda: deque(maxlen=MAX_SAMPLES))


class History:
    def __init__(self) -> None:
        self.groups: dict[str, Series] = {}
        self._next_sample_at = 0.0

    def take(self, snapshot: Snapshot, now: float) -> None:
        """Add a sample, at most one per `SAMPLE_SECONDS`. `now` is monotonic."""
        if now < self._next_sample_at:
            return
        self._next_sample_at = now + SAMPLE_SECONDS
        for name in self.groups.keys() - snapshot.groups.keys():
            del self.groups[name]
        for name in snapshot.groups:
            traffic = group_traffic(snapshot, name)
            series = self.groups.get(name)
            if series is None:
                if not traffic.reporting_gateways:
                    continue
                series = self.groups[name] = Series()
            series.ttft_ms.append(traffic.ttft_ms or 0.0)
            series.itl_ms.append(traffic.itl_ms or 0.0)
            series.rate.append(traffic.tokens_per_s)
