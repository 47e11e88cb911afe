"""TTFT, inter-token latency and throughput of each launch, as this gateway sees them.

Only an attempt's first token and end are recorded. Statistics are computed on demand, from a bounded sample of the last
minute.
"""

from collections import deque
from collections.abc import Hashable, Mapping
from dataclasses import dataclass, field
from itertools import islice

WINDOW = 60.0  # seconds, like the counts that are reported with it
SAMPLES = 128  # per launch
RATE_SECONDS = 2.0  # minimum seconds over which throughput is measured


def quantile(values: list[float], share: float) -> float | None:
    """Return the quantile without interpolation, or None for an empty list."""
    ordered = sorted(values)
    return ordered[min(len(ordered) - 1, int(share * len(ordered)))] if ordered else None


@dataclass(slots=True)
class _LaunchSamples:
    """`ttfts` and `itls` hold (timestamp, seconds); `ended` counts the tokens of ended attempts."""

    ttfts: deque[tuple[float, float]] = field(default_factory=lambda: deque(maxlen=SAMPLES))
    itls: deque[tuple[float, float]] = field(default_factory=lambda: deque(maxlen=SAMPLES))
    totals: deque[tuple[float, int]] = field(default_factory=deque)
    ended: int = 0


@dataclass(frozen=True, slots=True)
class LatencyStats:
    """In milliseconds; None if the window has no sample."""

    tokens_per_s: float = 0.0
    ttft_ms: float | None = None
    ttft_p95_ms: float | None = None
    itl_ms: float | None = None


class LatencyTracker:
    """Times are monotonic seconds."""

    def __init__(self) -> None:
        self._launches: dict[str, _LaunchSamples] = {}
        self._first_token_at: dict[Hashable, float] = {}

    def first_token(self, attempt: Hashable, launch: str, waited: float, now: float) -> None:
        """Record an attempt's first token, `waited` seconds after it was sent."""
        self._first_token_at[attempt] = now
        self._get_samples(launch).ttfts.append((now, waited))

    def ended(self, attempt: Hashable, launch: str, tokens: int, now: float) -> None:
        """Record the end of an attempt that produced `tokens`."""
        first_token_at = self._first_token_at.pop(attempt, None)
        if first_token_at is None:
            return
        samples = self._get_samples(launch)
        samples.ended += tokens
        if tokens > 1:
            samples.itls.append((now, (now - first_token_at) / (tokens - 1)))

    def step(self, launch: str) -> float | None:
        """Return the median inter-token latency in seconds, or None if no stream has ended yet."""
        samples = self._launches.get(launch)
        return quantile([seconds for _, seconds in samples.itls], 0.5) if samples else None

    def _get_samples(self, launch: str) -> _LaunchSamples:
        return self._launches.get(launch) or self._launches.setdefault(launch, _LaunchSamples())

    def latencies(self, running: Mapping[str, Mapping[Hashable, int]], now: float) -> dict[str, LatencyStats]:
        """Return the statistics of recently active launches. `running`: the tokens of each live attempt, by launch."""
        stats = {}
        for launch in {*self._launches, *running}:
            samples = self._get_samples(launch)
            ttfts = [waited for sampled_at, waited in samples.ttfts if now - sampled_at <= WINDOW]
            itls = [seconds for sampled_at, seconds in samples.itls if now - sampled_at <= WINDOW]
            attempts = running.get(launch, {})
            # a slow group's streams may not end for a long time
            for attempt, tokens in islice(attempts.items(), SAMPLES):
                if tokens > 1 and attempt in self._first_token_at:
                    itls.append((now - self._first_token_at[attempt]) / (tokens - 1))
            received = sum(attempts.values())
            rate = _update_rate(samples.totals, samples.ended + received, now)
            if not ttfts and not itls and not received:
                del self._launches[launch]
                continue
            stats[launch] = LatencyStats(
                round(rate, 1), _ms(quantile(ttfts, 0.5)), _ms(quantile(ttfts, 0.95)), _ms(quantile(itls, 0.5))
            )
        return stats


def _update_rate(totals: deque[tuple[float, int]], total: int, now: float) -> float:
    """Return tokens per second over at least `RATE_SECONDS`, or since the first sample."""
    totals.append((now, total))
    while len(totals) > 2 and now - totals[1][0] >= RATE_SECONDS:
        totals.popleft()
    sampled_at, earlier_total = totals[0]
    return max(0, total - earlier_total) / (now - sampled_at) if now > sampled_at else 0.0


def _ms(seconds: float | None) -> float | None:
    return round(seconds * 1000.0, 1) if seconds is not None else None
