"""TTFT, inter-token latency and throughput of each launch, as this gateway sees them.

Only an attempt's first token and end are recorded. Statistics are computed on demand, from a bounded sample of the last
minute.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Hashable, Mapping
from dataclasses import dataclass, field
from itertools import islice

WINDOW = 60.0  # seconds
SAMPLES = 128  # per launch
RATE_OVER = 2.0  # minimum seconds over which throughput is measured


def quantile(values: list[float], share: float) -> float | None:
    """Return the quantile without interpolation, or None for an empty list."""
    ordered = sorted(values)
    return ordered[min(len(ordered) - 1, int(share * len(ordered)))] if ordered else None


@dataclass(slots=True)
class _Launch:
    """`first` (TTFT) and `between` (ITL) hold (timestamp, seconds); `ended` counts the tokens of ended attempts."""

    first: deque[tuple[float, float]] = field(default_factory=lambda: deque(maxlen=SAMPLES))
    between: deque[tuple[float, float]] = field(default_factory=lambda: deque(maxlen=SAMPLES))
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
        self._launches: dict[str, _Launch] = {}
        self._first_token_at: dict[Hashable, float] = {}

    def first_token(self, attempt: Hashable, launch: str, waited: float, now: float) -> None:
        """Record an attempt's first token, `waited` seconds after it was sent."""
        self._first_token_at[attempt] = now
        self._of(launch).first.append((now, waited))

    def ended(self, attempt: Hashable, launch: str, tokens: int, now: float) -> None:
        """Record the end of an attempt that produced `tokens`."""
        since = self._first_token_at.pop(attempt, None)
        if since is None:
            return
        known = self._of(launch)
        known.ended += tokens
        if tokens > 1:
            known.between.append((now, (now - since) / (tokens - 1)))

    def step(self, launch: str) -> float | None:
        """Return the median inter-token latency in seconds, or None if no stream has ended yet."""
        known = self._launches.get(launch)
        return quantile([seconds for _, seconds in known.between], 0.5) if known else None

    def _of(self, launch: str) -> _Launch:
        return self._launches.get(launch) or self._launches.setdefault(launch, _Launch())

    def latencies(self, running: Mapping[str, Mapping[Hashable, int]], now: float) -> dict[str, LatencyStats]:
        """Return the statistics of recently active launches. `running`: the tokens of each live attempt, by launch."""
        found = {}
        for launch in {*self._launches, *running}:
            known = self._of(launch)
            first = [waited for at, waited in known.first if now - at <= WINDOW]
            between = [seconds for at, seconds in known.between if now - at <= WINDOW]
            attempts = running.get(launch, {})
            # a slow group's streams may not end for a long time
            for attempt, tokens in islice(attempts.items(), SAMPLES):
                if tokens > 1 and attempt in self._first_token_at:
                    between.append((now - self._first_token_at[attempt]) / (tokens - 1))
            received = sum(attempts.values())
            rate = _rate(known.totals, known.ended + received, now)
            if not first and not between and not received:
                del self._launches[launch]
                continue
            found[launch] = LatencyStats(
                round(rate, 1), _ms(quantile(first, 0.5)), _ms(quantile(first, 0.95)), _ms(quantile(between, 0.5))
            )
        return found


def _rate(totals: deque[tuple[float, int]], total: int, now: float) -> float:
    """Return tokens per second over at least `RATE_OVER`, or since the first sample."""
    totals.append((now, total))
    while len(totals) > 2 and now - totals[1][0] >= RATE_OVER:
        totals.popleft()
    at, before = totals[0]
    return max(0, total - before) / (now - at) if now > at else 0.0


def _ms(seconds: float | None) -> float | None:
    return round(seconds * 1000.0, 1) if seconds is not None else None
