"""How fast each launch answers, as this gateway saw it: time to the first token, time between tokens, tokens a second.

Kept true: nothing happens here for a token or a frame. An attempt is noted when it speaks for the first time and when
it ends; the rest is worked out when the gateway publishes. Samples are of the last minute, and bounded.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Hashable, Mapping
from dataclasses import dataclass, field

WINDOW = 60.0  # seconds
SAMPLES = 128  # of each launch
RATE_OVER = 2.0  # at least; seconds


def quantile(values: list[float], share: float) -> float | None:
    """The smallest value that at least this share of them does not exceed; None of nothing."""
    ordered = sorted(values)
    return ordered[min(len(ordered) - 1, int(share * len(ordered)))] if ordered else None


@dataclass(slots=True)
class _Launch:
    """`first` and `between` are (moment, seconds); `ended` counts the tokens of attempts that are over."""

    first: deque[tuple[float, float]] = field(default_factory=lambda: deque(maxlen=SAMPLES))
    between: deque[tuple[float, float]] = field(default_factory=lambda: deque(maxlen=SAMPLES))
    totals: deque[tuple[float, int]] = field(default_factory=deque)
    ended: int = 0


@dataclass(frozen=True, slots=True)
class Pace:
    """Milliseconds; None where nothing was heard within the window."""

    tokens_per_s: float = 0.0
    ttft_ms: float | None = None
    ttft_p95_ms: float | None = None
    itl_ms: float | None = None


class Tempo:
    """Times are monotonic seconds."""

    def __init__(self) -> None:
        self._launches: dict[str, _Launch] = {}
        self._spoke: dict[Hashable, float] = {}

    def spoke(self, attempt: Hashable, launch: str, waited: float, now: float) -> None:
        """Its first token came, `waited` seconds after it was sent."""
        self._spoke[attempt] = now
        self._of(launch).first.append((now, waited))

    def ended(self, attempt: Hashable, launch: str, tokens: int, now: float) -> None:
        """It is over, with this many tokens of its own."""
        since = self._spoke.pop(attempt, None)
        if since is None:
            return
        known = self._of(launch)
        known.ended += tokens
        if tokens > 1:
            known.between.append((now, (now - since) / (tokens - 1)))

    def step(self, launch: str) -> float | None:
        """Seconds from one token of a stream to its next, of late; None where no stream has ended yet."""
        known = self._launches.get(launch)
        return quantile([seconds for _, seconds in known.between], 0.5) if known else None

    def _of(self, launch: str) -> _Launch:
        return self._launches.get(launch) or self._launches.setdefault(launch, _Launch())

    def paces(self, running: Mapping[str, int], now: float) -> dict[str, Pace]:
        """Of every launch that was heard within the window; `running`: tokens of the attempts that go on, by launch."""
        found = {}
        for launch in {*self._launches, *running}:
            known = self._of(launch)
            first = [waited for at, waited in known.first if now - at <= WINDOW]
            between = [seconds for at, seconds in known.between if now - at <= WINDOW]
            rate = _rate(known.totals, known.ended + running.get(launch, 0), now)
            if not first and not between and not running.get(launch):
                del self._launches[launch]
                continue
            found[launch] = Pace(
                round(rate, 1), _ms(quantile(first, 0.5)), _ms(quantile(first, 0.95)), _ms(quantile(between, 0.5))
            )
        return found


def _rate(totals: deque[tuple[float, int]], total: int, now: float) -> float:
    """Tokens a second since the last moment that is long enough ago, or the first."""
    totals.append((now, total))
    while len(totals) > 2 and now - totals[1][0] >= RATE_OVER:
        totals.popleft()
    at, before = totals[0]
    return max(0, total - before) / (now - at) if now > at else 0.0


def _ms(seconds: float | None) -> float | None:
    return round(seconds * 1000.0, 1) if seconds is not None else None
