"""Circuit breaker for a live worker that keeps failing requests. Times are monotonic seconds.

Consecutive failures open the circuit. After the open period one trial request passes; others are routed elsewhere until
its first token or for `TRIAL_SECONDS`. Until a request completes, each open period doubles, up to `MAX_OPEN_SECONDS`.
The history expires after `HISTORY_SECONDS`. Callers do not report client errors.
"""

from dataclasses import dataclass, replace

from infctl.domain.backoff import backoff_delay

FAILURES_TO_OPEN = 3  # one or two may be the fault of their requests
SAME_FAILURE_SECONDS = 0.1  # failures this close count as one: a crash breaks all connections
UNRELATED_SECONDS = 10.0  # failures this far apart are unrelated
FIRST_OPEN_SECONDS = 1.0  # a wrong verdict costs little capacity
MAX_OPEN_SECONDS = 16.0  # the longest that a healed worker stays unused
TRIAL_SECONDS = 10.0  # a trial that has no result by then must not block the next
HISTORY_SECONDS = 300.0  # far beyond the longest pause, so that a lasting fault keeps its back-off


@dataclass(frozen=True, slots=True)
class CircuitBreaker:
    """Consecutive `failures` (the last at `at`) and open periods (`rests`, the last until `open_until`).

    No request passes before `closed_until`, which is later while a trial runs.
    """

    failures: int = 0
    at: float = -1e9
    rests: int = 0
    closed_until: float = -1e9
    on_trial: bool = False
    open_until: float = -1e9

    def allows(self, now: float) -> bool:
        return now >= self.closed_until

    def forgotten(self, now: float) -> bool:
        """Check whether the last failure has expired."""
        return now - self.at > HISTORY_SECONDS

    def failed(self, now: float) -> CircuitBreaker:
        """Record a failure that the request itself did not cause."""
        if now - self.at < SAME_FAILURE_SECONDS and not self.on_trial:
            return self
        failures = 1 if now - self.at > UNRELATED_SECONDS and not self.on_trial else self.failures + 1
        failed = replace(self, failures=failures, at=now)
        if failures < FAILURES_TO_OPEN and not self.on_trial:
            return failed
        if self.on_trial and now < self.open_until:  # or a burst of failures would reach the longest period at once
            return replace(failed, closed_until=self.open_until)
        open_until = now + backoff_delay(self.rests, FIRST_OPEN_SECONDS, MAX_OPEN_SECONDS)
        return replace(failed, rests=self.rests + 1, closed_until=open_until, on_trial=True, open_until=open_until)

    def sent(self, now: float) -> CircuitBreaker:
        """Record a dispatch; after an open period it is the trial."""
        return replace(self, closed_until=now + TRIAL_SECONDS) if self.on_trial else self

    def end_open_period(self, now: float) -> CircuitBreaker:
        """Allow the next trial at once. If that fails, the back-off goes on."""
        return self if self.allows(now) else replace(self, closed_until=now)

    def after_first_token(self) -> CircuitBreaker:
        """Record a first token, which ends the trial but keeps the backoff."""
        return replace(self, failures=0, closed_until=-1e9, on_trial=False) if self.on_trial else self


def too_many(bad: int, groups: int) -> bool:
    """Check whether at least half of four or more groups fail, which points to the probe or the network (R6)."""
    return groups >= 4 and bad * 2 >= groups  # among fewer, one or two real faults would be half
