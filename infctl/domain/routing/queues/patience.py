"""Learns from their hang-ups how long the clients of one API key wait (ADR 40).

In a queue that is longer than that, every request starts too late to finish, so full engines serve nobody.
Invariant: without several hang-ups that only the queue explains, nothing is refused.
"""

import math
from typing import NamedTuple

MIN_HANG_UPS = 5  # fewer may be people who changed their minds
GAP_SECONDS = 1.0  # between two that count, so that a batch job which is killed counts once
MIN_WAIT_SHARE = 0.1  # of a request's time; if it has waited less, a shorter queue would not have saved it
TOLERANCE = 1.1  # times that differ by less may be the same timeout
# Refusals prevent hang-ups, so the evidence must outlast them. Learning it again wastes the engines for some seconds.
MEMORY_TIMEOUTS = 10
MIN_MEMORY_SECONDS = 60.0  # so that a very short timeout is not learned again every few seconds


class HangUp(NamedTuple):
    """A client left after `seconds`, of which its request had `waited` for a slot. `has_output`: it had seen tokens.

    Meanwhile the oldest waiting request of its key has an age of `oldest`, and the pool has so many streams `running`.
    """

    seconds: float
    waited: float
    has_output: bool
    oldest: float
    running: int


class Patience(NamedTuple):
    """`hang_ups` are the latest ones' times in seconds. `has_finished`: a client of the key has read a whole answer."""

    hang_ups: tuple[float, ...] = ()
    counted_at: float = -math.inf
    running: int = 0
    has_finished: bool = False

    def add_hang_up(self, hang_up: HangUp, now: float) -> Patience:
        is_outlasted = hang_up.oldest > TOLERANCE * hang_up.seconds  # the key has more patient clients too
        may_be_content = hang_up.has_output and not self.has_finished  # some programs always stop reading early
        has_waited = hang_up.waited >= MIN_WAIT_SHARE * hang_up.seconds
        if is_outlasted or may_be_content or not has_waited or now - self.counted_at < GAP_SECONDS:
            return self
        hang_ups = (*self._recall(now), hang_up.seconds)[-MIN_HANG_UPS:]
        return self._replace(hang_ups=hang_ups, counted_at=now, running=hang_up.running)

    def add_finish(self, seconds: float) -> Patience:
        """Count a client that waited `seconds` and got its answer.

        One client that stays for longer disproves the hang-ups.
        """
        if self.hang_ups and seconds > TOLERANCE * max(self.hang_ups):
            return Patience(has_finished=True)
        return self if self.has_finished else self._replace(has_finished=True)

    def timeout(self, now: float) -> float:
        """Return the seconds after which the clients hang up; infinite unless they keep doing so."""
        hang_ups = self._recall(now)
        return max(hang_ups) if len(hang_ups) == MIN_HANG_UPS else math.inf

    def _recall(self, now: float) -> tuple[float, ...]:
        memory = max(MIN_MEMORY_SECONDS, MEMORY_TIMEOUTS * max(self.hang_ups, default=0.0))
        return self.hang_ups if now - self.counted_at < memory else ()


def longest_wait(timeout: float, stream_seconds: float) -> float:
    """Return how long a request may wait. Half of the spare time is left for answers that are longer than the mean."""
    return max(0.0, timeout - stream_seconds) / 2
