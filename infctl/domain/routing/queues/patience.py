"""Learns from their hang-ups how long clients wait, and so which waiting requests are too late to finish (ADR 40).

In a queue that is longer than the timeout, every request starts too late, so full engines serve nobody. Later requests
therefore go first. Nothing tells the clients of one key apart, so the timeout may be another client's. Invariant: no
request is refused, and one that has outlasted the timeout is not overtaken.
"""

import math
from typing import NamedTuple

MIN_HANG_UPS = 5  # fewer may be people who changed their minds
GAP_SECONDS = 1.0  # between two that count, so that a batch job which is killed counts once
MIN_WAIT_SHARE = 0.1  # of a request's time; if it has waited less, a shorter queue would not have saved it
TOLERANCE = 1.1  # times that differ by less may be the same timeout
MEMORY_SECONDS = 60.0  # while a queue is too long, those that are overtaken hang up more often than this


class HangUp(NamedTuple):
    """A client left after `seconds`, of which its request had `waited` for a slot. `has_output`: it had seen tokens."""

    seconds: float
    waited: float
    has_output: bool


class Patience(NamedTuple):
    """`hang_ups` are the latest ones' times in seconds. `has_finished`: a client of the key has read a whole answer."""

    hang_ups: tuple[float, ...] = ()
    counted_at: float = -math.inf
    has_finished: bool = False

    def add_hang_up(self, hang_up: HangUp, now: float) -> Patience:
        may_be_content = hang_up.has_output and not self.has_finished  # some programs always stop reading early
        has_waited = hang_up.waited >= MIN_WAIT_SHARE * hang_up.seconds
        if may_be_content or not has_waited or now - self.counted_at < GAP_SECONDS:
            return self
        hang_ups = (*self._recall(now), hang_up.seconds)[-MIN_HANG_UPS:]
        return self._replace(hang_ups=hang_ups, counted_at=now)

    def add_finish(self, seconds: float) -> Patience:
        """Count a client that waited `seconds` and got its answer.

        One that stays for longer disproves the hang-ups: the queue serves it, and to overtake it might end that.
        """
        if self.hang_ups and seconds > TOLERANCE * min(self.hang_ups):
            return Patience(has_finished=True)
        return self if self.has_finished else self._replace(has_finished=True)

    def limit_wait(self, oldest_wait: float, stream_seconds: float, now: float) -> float:
        """Return the seconds of waiting after which a request is overtaken; infinite if the oldest goes next.

        Half of the spare time is left for answers that are longer than the mean, `stream_seconds`.
        """
        hang_ups = self._recall(now)
        if len(hang_ups) < MIN_HANG_UPS:
            return math.inf
        timeout = min(hang_ups)  # a longer one may be that of a client which was overtaken
        limit = (timeout - stream_seconds) / 2
        is_more_patient = oldest_wait > TOLERANCE * timeout
        would_fail_anyway = limit < MIN_WAIT_SHARE * timeout
        return math.inf if is_more_patient or would_fail_anyway else limit

    def _recall(self, now: float) -> tuple[float, ...]:
        return self.hang_ups if now - self.counted_at < MEMORY_SECONDS else ()
