"""The replay budget: how much recovery work may run at once, in which order, and whether it can finish in time (R8).

A replay prefills the prompt and the committed tokens again. `slices` paces that on each target.
"""

from typing import NamedTuple

from infctl.domain.routing.queues.admission import RANK, Priority

MIN_SAMPLE_TOKENS = 1024  # tokens: a shorter prefill says nothing of a worker's speed
MAX_SPEEDUP = 2.0  # a worker may be this much faster than ever measured
MIN_SAMPLES = 3  # measurements before a rate counts: the first ones may include a compile
RATE_TTL_SECONDS = 60.0  # seconds without a measurement, after which a rate is measured again


def fits(cost: int, in_flight: int, allowed: int) -> bool:
    """Check a pool's token budget, which is 0 if unset. A single request always fits."""
    return not allowed or not in_flight or in_flight + cost <= allowed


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
