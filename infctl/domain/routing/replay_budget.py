"""The replay budget: how much recovery work may run at once, in which order, and whether it can finish in time (R8).

A replay prefills the prompt and the committed tokens again. Replays start immediately while they fit the token budget
and the surviving groups can start them soon; the rest follow as earlier ones get their first token.
"""

from __future__ import annotations

from typing import NamedTuple

from infctl.domain.routing.admission import RANK, Priority

MIN_BUDGET_TOKENS = 65_536  # tokens: a small load is never held back
SLACK = 1.25  # times the largest group's load, which grows while it is measured
REPLAYS_PER_GROUP = 64  # replays per group without a first token: enough to keep it busy
MIN_SAMPLE_TOKENS = 1024  # tokens: a shorter prefill says nothing of a worker's speed
MAX_SPEEDUP = 2.0  # a worker may be this much faster than ever measured
MIN_SAMPLES = 3  # measurements before a rate counts: the first ones may include a compile
RATE_TTL_SECONDS = 60.0  # seconds without a measurement, after which a rate is measured again
WAVE_SECONDS = 0.5  # seconds for which queued replays are sent back to back
WAVE_TIMEOUT_SECONDS = 2.0  # longest wait for a wave to finish, in seconds


def budget(largest_load: int, of_pool: int) -> int:
    """Return how many tokens may be replayed at once; `of_pool` is the configured budget, 0 if unset."""
    return of_pool or max(MIN_BUDGET_TOKENS, int(largest_load * SLACK))


def fits(cost: int, in_flight: int, allowed: int) -> bool:
    """Check the token budget; a single replay always fits."""
    return not in_flight or in_flight + cost <= allowed


def max_waiting_replays(groups: int) -> int:
    """Return how many replays may wait for their first token."""
    return REPLAYS_PER_GROUP * max(1, groups)


def can_start_soon(cost: int, in_flight: int, replays: int, max_replays: int) -> bool:
    """Check whether one more replay can start soon; short ones are not limited in number."""
    return replays < max_replays or in_flight + cost <= MIN_BUDGET_TOKENS


class Wave:
    """Paces one model's replays: after `WAVE_SECONDS`, those in flight must finish before more are sent.

    Engines prefill before they decode, so continuous replays would stall their other streams. A stuck replay delays the
    rest once, by `WAVE_TIMEOUT_SECONDS`. Times are monotonic seconds.
    """

    def __init__(self) -> None:
        self._since: float | None = None  # when the first replay had to wait
        self._in_flight: set[str] = set()

    def sent(self, stream: str) -> None:
        self._in_flight.add(stream)

    def landed(self, stream: str) -> None:
        self._in_flight.discard(stream)
        if not self._in_flight:
            self._since = None

    def admits(self, now: float, *, room: bool) -> bool:
        """Check whether one more replay may start; `room`: the budgets allow it."""
        if self._since is not None and now >= self._since + WAVE_SECONDS + WAVE_TIMEOUT_SECONDS:
            self._since = None
            self._in_flight.clear()
        if self._since is None and not room and self._in_flight:
            self._since = now
        return room and (self._since is None or now < self._since + WAVE_SECONDS)


def urgency(priority: Priority, tokens_left: int) -> tuple[int, int]:
    """Return a sort key: by priority, then by fewest `tokens_left`, since that frees a slot soonest."""
    return RANK[priority], tokens_left


def update_rate(rate: float, tokens: int, seconds: float) -> float:
    """Update the prefill rate with a replay that took `seconds` from dispatch to first token.

    That time includes queueing, so keep the best rate seen and let it decay slowly.
    """
    if tokens < MIN_SAMPLE_TOKENS or seconds <= 0:
        return rate
    measured = tokens / seconds
    return measured if measured > rate else rate + (measured - rate) * 0.02


class BestRate(NamedTuple):
    """A model's best recent prefill rate. It expires, because the requests that it refuses cannot correct it."""

    rate: float = 0.0
    samples: int = 0
    at: float = 0.0

    def measured(self, tokens: int, sent: float, now: float) -> BestRate:
        """Update with an attempt that was sent at `sent` and has its first token now."""
        if tokens < MIN_SAMPLE_TOKENS:
            return self
        samples = self.samples if now - self.at < RATE_TTL_SECONDS else 0
        return BestRate(update_rate(self.rate, tokens, now - sent), samples + 1, now)

    def trusted(self, now: float) -> float:
        """Return the rate, or 0.0 if it is not known well enough to refuse a request."""
        return self.rate if self.samples >= MIN_SAMPLES and now - self.at < RATE_TTL_SECONDS else 0.0


def in_time(cost: int, rate: float, seconds_left: float) -> bool:
    """Check whether a first token can arrive within `seconds_left`; assume so if the rate is unknown (0.0)."""
    return rate <= 0 or cost / (rate * MAX_SPEEDUP) <= seconds_left
