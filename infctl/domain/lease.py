"""Tracks how long a lease holder may rely on its lease (R5, R7).

The deadline is the time the last successful renewal was *sent* plus the granted TTL, on the holder's monotonic clock.
The store may keep the lease longer (a restart resets the TTL), never shorter. Only a definite response loses it.
"""

from dataclasses import dataclass, replace
from enum import StrEnum


class LeaseState(StrEnum):
    """What the holder may do now."""

    HELD = "held"  # inside the deadline: act as owner
    UNCERTAIN = "uncertain"  # past the deadline without a definite answer: start nothing new, fence nothing
    LOST = "lost"  # confirmed by the store


@dataclass(frozen=True, slots=True)
class LeaseClock:
    """One lease as its holder knows it. Times are monotonic seconds."""

    lease: int
    ttl: float
    deadline: float
    lost: bool = False

    @staticmethod
    def granted(lease: int, ttl: float, sent_at: float) -> LeaseClock:
        return LeaseClock(lease, ttl, sent_at + ttl)

    def renewed(self, ttl: float, sent_at: float) -> LeaseClock:
        """Record a renewal. A late, out-of-order response never shortens the deadline."""
        if self.lost or ttl <= 0:
            return self
        return replace(self, ttl=ttl, deadline=max(self.deadline, sent_at + ttl))

    def answered_gone(self) -> LeaseClock:
        """Record that the store confirmed the lease is gone."""
        return replace(self, lost=True)

    def holding(self, now: float) -> LeaseState:
        if self.lost:
            return LeaseState.LOST
        return LeaseState.HELD if now < self.deadline else LeaseState.UNCERTAIN

    def next_renewal(self, now: float, floor: float = 0.1) -> float:
        """Return the seconds until the next renewal: half the remaining time, which leaves room for a retry."""
        return max(floor, (self.deadline - now) / 2)
