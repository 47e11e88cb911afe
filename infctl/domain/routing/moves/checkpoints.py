"""Decides when the output of a running answer is put into the KV store. Pure."""

import math
from dataclasses import dataclass

MIN_OUTPUT_TOKENS = 1024  # most answers end before this, and are then stored for free
UNSTORED_SHARE = 1 / 16  # of a context; with the lag of a write, a crash still finds about nine tenths of it
MIN_UNSTORED_TOKENS = 128  # two pages
MAX_UNSTORED_TOKENS = 2048  # about a tenth of a second of prefill in a long context
TIME_SHARE = 0.03  # of a worker's; it leaves room for the writes in the 5 % that the store may cost
MAX_SAVED_SECONDS = 5.0  # enough for the first checkpoints of twenty answers that began together


def is_due(prompt_tokens: int, output_tokens: int, unstored_tokens: int) -> bool:
    if output_tokens < MIN_OUTPUT_TOKENS:
        return False
    allowed = UNSTORED_SHARE * (prompt_tokens + output_tokens)
    return unstored_tokens >= min(max(allowed, MIN_UNSTORED_TOKENS), MAX_UNSTORED_TOKENS)


@dataclass(frozen=True, slots=True)
class Allowance:
    """A token bucket of a worker's time, which had so many `seconds` left `at` that moment."""

    seconds: float = MAX_SAVED_SECONDS
    at: float = -math.inf

    def seconds_at(self, now: float) -> float:
        return min(MAX_SAVED_SECONDS, self.seconds + TIME_SHARE * (now - self.at))

    def spend(self, seconds: float, now: float) -> Allowance:
        return Allowance(self.seconds_at(now) - seconds, now)
