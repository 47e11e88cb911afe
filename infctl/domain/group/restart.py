"""Restart policy: backoff between launches, when a group has failed, and when it is tried again.

Invariants: a planned stop is not a failure; a long healthy run clears earlier failures; causes that a restart rarely
fixes get fewer attempts. The jitter is derived from the launch id, so the module needs no random source.
"""

from collections.abc import Container
from dataclasses import dataclass, replace
from zlib import crc32

from infctl.domain.backoff import backoff_delay
from infctl.domain.causes import Recovery, traits

LONGEST_LOAD = 8  # load deadlines, however well the load advances
FIRST_RETRY = 15.0  # two tries fall within a minute, in which most late mounts and networks come up
MAX_RETRY = 300.0  # in the recordings of releases up to 0.4.0
# Any wait adds to the outage once its cause is gone. This one lets the controller see the failure, and act on it.
MAX_SERVED_RETRY = 5.0
UNSERVED_RETRY = 30.0  # about as long as plain SGLang takes to fail, so that a wrong spec asks the hub no more often


@dataclass(frozen=True, slots=True)
class RestartPolicy:
    """Allows `attempts` restarts per `interval` seconds, but `change_attempts` for causes that need a change.

    `own_attempts` applies to causes with a separate budget (`Traits.own_budget`). With `count_in_a_row`, failures do
    not expire while no launch serves; it is off only in the recordings of 0.1.0 and 0.2.0. With `retry_failed`,
    a failed group is tried again: within `max_retry` seconds, if its spec has served.
    """

    first_delay: float = 2.0
    max_delay: float = 60.0
    attempts: int = 5
    interval: float = 600.0
    load_deadline: float = 900.0
    canary_deadline: float = 60.0
    kill_deadline: float = 30.0
    change_attempts: int = 2  # few, because such a cause seldom passes until someone changes something
    own_attempts: int = 5
    jitter: float = 0.2
    good_life: float = 300.0  # a launch that has served this long is in no crash loop
    count_in_a_row: bool = False
    retry_failed: bool = False
    max_retry: float = MAX_RETRY

    def delay(self, failures: int, chance: float = 0.5) -> float:
        """Return the backoff after `failures` recent failures: doubling from `first_delay`, up to `max_delay`.

        `chance` (0…1) selects the jitter, which is centred on the delay.
        """
        backoff = backoff_delay(max(0, failures - 1), self.first_delay, self.max_delay)
        return min(self.max_delay, backoff * (1.0 + self.jitter * (chance - 0.5)))


@dataclass(frozen=True, slots=True)
class Failures:
    """Times of recent failures, oldest first. `vain` is the subset that needs a change; `own` has a separate budget."""

    at: tuple[float, ...] = ()
    vain: tuple[float, ...] = ()
    own: tuple[float, ...] = ()

    def with_end(self, policy: RestartPolicy, reason: str, now: float, served: float) -> Failures:
        """Record the end of a launch that was ready for `served` seconds."""
        cause_traits = traits(reason)
        if served >= policy.good_life:
            recent = Failures()
        elif not served and policy.count_in_a_row:
            recent = self
        else:
            recent = Failures(
                tuple(t for t in self.at if now - t < policy.interval),
                tuple(t for t in self.vain if now - t < policy.interval),
                tuple(t for t in self.own if now - t < policy.interval),
            )
        if cause_traits.recovery is Recovery.NONE:
            return recent
        if cause_traits.own_budget:
            return replace(recent, own=(*recent.own, now))
        vain = (*recent.vain, now) if cause_traits.recovery is Recovery.CHANGE else recent.vain
        return Failures((*recent.at, now), vain, recent.own)

    def without(self, times: Container[float]) -> Failures:
        return Failures(
            tuple(t for t in self.at if t not in times),
            tuple(t for t in self.vain if t not in times),
            tuple(t for t in self.own if t not in times),
        )


@dataclass(frozen=True, slots=True)
class Again:
    delay: float


@dataclass(frozen=True, slots=True)
class GiveUp:
    why: str


def verdict(
    policy: RestartPolicy, failures: Failures, launch: str, reason: str = "", *, was_ready: bool = False
) -> Again | GiveUp:
    """Decide what to do after `launch` has ended for `reason`. If it `was_ready`, the next is likely to start too."""
    if traits(reason).recovery is Recovery.NEVER:
        return GiveUp("an error that a restart would repeat")
    needing_change = len(failures.vain)
    if needing_change > min(policy.attempts, policy.change_attempts):
        return GiveUp(f"{_describe(policy, failures.vain)} that a restart does not fix")
    count = len(failures.at)
    gpu_failures = len(failures.own)
    if count > policy.attempts:
        return GiveUp(_describe(policy, failures.at))
    if gpu_failures > policy.own_attempts:
        return GiveUp(f"{_describe(policy, failures.own)} caused by a GPU")
    if was_ready:
        longest_delay = max(policy.first_delay, policy.max_retry)
        policy = replace(policy, max_delay=min(policy.max_delay, longest_delay))
    return Again(policy.delay(count + gpu_failures, chance(launch)))


def retry_delay(retries: int, launch: str, *, has_served: bool, max_retry: float = MAX_RETRY) -> float:
    """Return how long a failed group waits after `retries` tries. A spec that never served is probably wrong."""
    unserved_delay = max(max_retry, UNSERVED_RETRY)  # old recordings replay with their longer one
    backoff = RestartPolicy(FIRST_RETRY, max_retry) if has_served else RestartPolicy(unserved_delay, unserved_delay)
    return backoff.delay(retries + 1, chance(launch))


def _describe(policy: RestartPolicy, times: tuple[float, ...]) -> str:
    count = "1 failure" if len(times) == 1 else f"{len(times)} failures"
    if times and times[-1] - times[0] >= policy.interval:
        return f"{count} in a row"
    return f"{count} within {policy.interval:g} s"


def describe_load_timeout(deadline: float) -> str:
    return f"not loaded after {deadline:g} s without progress, or {LONGEST_LOAD * deadline:g} s in all"


def what_clears(group: str) -> str:
    """Return the hint for a group that is no longer restarted."""
    return f"run `infctl restart group/{group}` or change its spec to start it again"


def chance(name: str) -> float:
    """Hash a name to a number in [0, 1)."""
    return crc32(name.encode()) / 2.0**32
