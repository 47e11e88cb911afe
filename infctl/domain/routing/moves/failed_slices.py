"""Decides when and where a stream's move is tried again after targets have failed its slices. Pure."""

import math
from dataclasses import dataclass

from infctl.domain.backoff import backoff_delay
from infctl.domain.routing.health.circuit_breaker import FIRST_OPEN_SECONDS, MAX_OPEN_SECONDS

FAILURES_TO_PAUSE = 3  # of one stream, as for its migrations
CRASH_PAUSE_SECONDS = 60.0  # the stream may be what crashes the targets, and each crash costs a load


@dataclass(frozen=True, slots=True)
class FailedSlices:
    """`count` slices have failed on `launches`, the last one `at` that time.

    The next target is none of `tried`, so that an idle worker that fails does not get every try.
    """

    count: int = 0
    at: float = -math.inf
    launches: frozenset[str] = frozenset()
    tried: frozenset[str] = frozenset()

    def add(self, launch: str, now: float) -> FailedSlices:
        """Count a failed slice on the launch.

        A launch that was `tried` only gets a slice when there is no other, so a new round has begun.
        """
        tried = frozenset() if launch in self.tried else self.tried
        return FailedSlices(self.count + 1, now, self.launches | {launch}, tried | {launch})

    def is_paused(self, crashes: int, now: float) -> bool:
        """Return whether the next slice must wait.

        `crashes` is how many of the launches have crashed. Live ones are tried as often as by a circuit breaker.
        """
        if self.count < FAILURES_TO_PAUSE:
            return False
        if crashes:
            seconds = backoff_delay(max(0, crashes - FAILURES_TO_PAUSE), CRASH_PAUSE_SECONDS, math.inf)
        else:
            seconds = backoff_delay(self.count - FAILURES_TO_PAUSE, FIRST_OPEN_SECONDS, MAX_OPEN_SECONDS)
        return now - self.at < seconds


NO_FAILED_SLICES = FailedSlices()
