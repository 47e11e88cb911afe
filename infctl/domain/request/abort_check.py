"""Verifies aborts: how long an engine takes to drop cancelled work, and whether it runs requests that no gateway owns.

A count is trusted only if every scheduler wrote it after the cancel. Peer reports lag by up to two refreshes, so only a
lasting excess raises an alarm.
"""

from collections import deque
from dataclasses import dataclass, field

MAX_LATENCY_SAMPLES = 512
ALARM_AFTER = 5.0


@dataclass(frozen=True, slots=True)
class Excess:
    """An engine has run more requests than gateways claim since `since`; `alarmed`: the alarm was raised."""

    since: float | None = None
    alarmed: bool = False

    def step(self, requests: int, claimed: int, now: float, after: float = ALARM_AFTER) -> tuple[Excess, bool]:
        """Return the next state and whether to raise the alarm, which happens once per excess."""
        if requests <= claimed:
            return Excess(), False
        since = now if self.since is None else self.since
        alarm = not self.alarmed and now - since >= after
        return Excess(since, self.alarmed or alarm), alarm


def have_all_advanced(before: tuple[float, ...], after: tuple[float, ...]) -> bool:
    """Check whether every scheduler has updated its counts since `before`."""
    return bool(after) and len(before) == len(after) and all(a > b for a, b in zip(after, before, strict=True))


@dataclass(slots=True)
class AbortLatency:
    """The last cancel-to-idle times, in seconds."""

    count: int = 0
    longest: float = 0.0
    _samples: deque[float] = field(default_factory=lambda: deque(maxlen=MAX_LATENCY_SAMPLES))

    def add(self, seconds: float) -> None:
        self.count += 1
        self.longest = max(self.longest, seconds)
        self._samples.append(seconds)

    def summary(self) -> dict[str, float]:
        """Return percentiles of the last `MAX_LATENCY_SAMPLES` samples, and the count and maximum of all."""
        ordered = sorted(self._samples)
        return {
            "count": self.count,
            "p50_ms": _percentile_ms(ordered, 0.50),
            "p99_ms": _percentile_ms(ordered, 0.99),
            "max_ms": round(self.longest * 1000.0, 1),
        }


def _percentile_ms(ordered: list[float], share: float) -> float:
    if not ordered:
        return 0.0
    index = min(len(ordered) - 1, int(share * len(ordered)))
    return round(ordered[index] * 1000.0, 1)
