"""An immutable token bucket. The caller supplies monotonic seconds.

Invariants: the level stays between zero and `burst`; a clock that stops or steps back adds nothing.
"""

from dataclasses import dataclass, replace


@dataclass(frozen=True, slots=True)
class TokenBucket:
    """`rate` is the refill per second, `level` the content at time `at`."""

    rate: float
    burst: float
    level: float
    at: float

    @classmethod
    def full(cls, rate: float, burst: float, now: float) -> TokenBucket:
        return cls(rate, burst, burst, now)

    def held(self, now: float) -> float:
        """Return the current level."""
        return min(self.burst, self.level + max(0.0, now - self.at) * self.rate)

    def resized(self, rate: float, burst: float, now: float) -> TokenBucket:
        """Change rate and burst, keeping the level up to the new burst."""
        return TokenBucket(rate, burst, min(burst, self.held(now)), max(self.at, now))

    def give(self, amount: float, now: float) -> TokenBucket:
        """Add tokens beyond the refill; a negative amount charges for usage found out later."""
        return TokenBucket(self.rate, self.burst, min(self.burst, max(0.0, self.held(now) + amount)), max(self.at, now))

    def take(self, amount: float, now: float) -> tuple[TokenBucket, float]:
        """Return the bucket after spending `amount` and 0.0, or the unchanged bucket and the seconds to wait.

        The wait is infinite for an amount above `burst`.
        """
        level = self.held(now)
        if amount <= level:
            return replace(self, level=level - amount, at=max(self.at, now)), 0.0
        if amount > self.burst or self.rate <= 0:
            return self, float("inf")
        return self, (amount - level) / self.rate
