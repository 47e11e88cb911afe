"""Estimates how long a prefill can keep a worker silent.

A scheduler reports only between steps, and one step can prefill for seconds. The rate comes from the worker's own
counters; until they give one, the worker is assumed to be slow.
"""

from dataclasses import dataclass

CHUNK = 16384  # tokens: the most that engines prefill in one step
MIN_SAMPLE_TOKENS = 1024  # tokens: below this the fixed cost of a step dominates
MIN_PREFILL_SECONDS = 0.2  # for less, no step waits and no conversation is moved; it is a few decode steps
MAX_STEP_SECONDS = 15.0  # so that a poor estimate cannot hide a frozen worker for long
SAFETY_FACTOR = 1.5  # the rate is a mean, and a prompt's later chunks are slower


@dataclass(frozen=True, slots=True)
class PrefillRate:
    """The worker's prefill counters at the last measurement, and the seconds per token."""

    tokens: float = 0.0
    seconds: float = 0.0
    seconds_per_token: float = 1 / 2000

    @property
    def rate(self) -> float | None:
        """Tokens per second; None until measured."""
        return 1.0 / self.seconds_per_token if self.tokens >= MIN_SAMPLE_TOKENS and self.seconds_per_token > 0 else None

    def after_poll(self, tokens: float, seconds: float) -> PrefillRate:
        """Update with a new reading of the counters."""
        new_tokens = tokens - self.tokens
        if 0 <= new_tokens < MIN_SAMPLE_TOKENS:
            return self
        if new_tokens > 0:
            return PrefillRate(tokens, seconds, max(0.0, seconds - self.seconds) / new_tokens)
        return PrefillRate(tokens, seconds, self.seconds_per_token)  # the counters were reset

    def step(self, waiting: int) -> float:
        """Return the longest time that one step may take while `waiting` prompt tokens are pending."""
        return min(MAX_STEP_SECONDS, SAFETY_FACTOR * self.seconds_per_token * min(waiting, CHUNK))
