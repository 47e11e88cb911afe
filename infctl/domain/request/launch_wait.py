"""Decides whether a request without a worker waits for a launch that is on its way (ADR 23)."""

import math
from dataclasses import dataclass
from enum import IntEnum

SETTLE_SECONDS = 2.0  # a group's keys arrive by separate watches, and may briefly show that nothing is coming
FASTEST_SHARE = 0.5  # of the last launch's time; caches may be warmer now


class Prospect(IntEnum):
    """Whether a launch is on its way. UNKNOWN includes a launch that seems to run, and a daemon that is away."""

    NONE = 0
    UNKNOWN = 1
    COMING = 2


@dataclass(frozen=True, slots=True)
class Forecast:
    """A pool's next launch, which has run for `elapsed` seconds. The last one took `duration`; 0 if unknown.

    `max_wait` is the pool's `launchWaitSeconds`, and `capacity` the requests that the launch will hold.
    It begins in `delay` seconds at the earliest.
    """

    prospect: Prospect
    reason: str
    max_wait: float = 0.0
    capacity: int = 0
    duration: float = 0.0
    elapsed: float = 0.0
    delay: float = 0.0
    is_wake_up: bool = False

    @property
    def seconds_left(self) -> int:
        """The expected time until it serves; 0 if it is unknown or overdue."""
        if self.prospect is not Prospect.COMING:
            return 0
        return max(0, math.ceil(self.delay + self.duration - self.elapsed))

    def __str__(self) -> str:
        return self.reason + (f"; expected to serve in about {self.seconds_left} s" if self.seconds_left else "")


def why_not_wait(forecast: Forecast, *, waited: float, since_coming: float, until_deadline: float) -> str:
    """Return why the request must fail now, or "". A launch was last on its way `since_coming` seconds ago."""
    if forecast.prospect is Prospect.NONE and since_coming >= SETTLE_SECONDS:
        return f"no launch is on its way: {forecast}"
    if waited >= forecast.max_wait:
        return f"no launch was ready within {forecast.max_wait:g} s (launchWaitSeconds): {forecast}"
    fastest = forecast.delay + FASTEST_SHARE * forecast.duration - forecast.elapsed
    if forecast.is_wake_up and forecast.max_wait - waited < fastest:
        return f"it cannot be ready within {forecast.max_wait:g} s (launchWaitSeconds): {forecast}"
    if forecast.prospect is Prospect.COMING and until_deadline < fastest:
        return f"the request's deadline is too near to wait: {forecast}"
    return ""
