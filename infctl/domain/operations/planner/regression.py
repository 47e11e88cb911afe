"""Judges whether the new groups of a rollout fail to start, or serve worse than the old ones.

A revert needs proof: both sides must have enough samples, and the difference must exceed a ratio and a margin. Latency
must also stay worse for longer than the gateways' one-minute window, at a similar load and cache hit rate.
"""

from __future__ import annotations

from collections.abc import Hashable, Iterable, Sequence
from dataclasses import dataclass
from statistics import fmean, median

from infctl.domain.group.state import Phase
from infctl.domain.operations.planner.cluster import Group, Load
from infctl.domain.operations.planner.replicas import Replicas
from infctl.domain.operations.planner.timers import Timers

MIN_RESTARTS = 3
MIN_ATTEMPTS = 20
MIN_FAILURES = 5
RATIO = 2.0
FAILURE_MARGIN = 0.05
TTFT_MARGIN_MS = 500.0
ITL_MARGIN_MS = 10.0
FAILING_FOR = 10.0
SLOW_FOR = 90.0
UNPAIRED_FOR = 60.0


@dataclass(frozen=True, slots=True)
class Regression:
    """Until it is `proven`, the rollout only waits."""

    why: str
    proven: bool = True


def find_regression(roles: Iterable[Replicas], timers: Timers, rollout: Hashable) -> Regression | None:
    """Return the strongest evidence against the new groups. `rollout` identifies this attempt to roll out."""
    found = []
    for replicas in roles:
        # what happens on a failing node or GPU says nothing about the template
        new = [group for group in replicas.new if group.name not in replicas.trouble]
        found += _crashes(new, replicas.old, timers, rollout)
        # such a group gets no requests, so it fails none
        for group in new:
            if group.ready and group.load.unpaired:
                proven = timers.age("unpaired", rollout, group.name, UNPAIRED_FOR) >= UNPAIRED_FOR
                found.append(Regression(f"no pair with group/{group.name} has passed its canary", proven))
        ours, theirs = ([group.load for group in groups if group.ready] for groups in (new, replicas.old))
        if sum(load.attempts for load in theirs) < MIN_ATTEMPTS or not any(load.attempts for load in ours):
            continue
        for why, seconds in ((_failing(ours, theirs), FAILING_FOR), (_slow(ours, theirs), SLOW_FOR)):
            if why:
                found.append(Regression(why, timers.age("worse", rollout, replicas.role, seconds) >= seconds))
    return max(found, key=lambda one: one.proven, default=None)


def _crashes(new: Sequence[Group], old: Sequence[Group], timers: Timers, rollout: Hashable) -> list[Regression]:
    def restarts(group: Group) -> int:
        # a restart that is due counts already: only until then does the group's message say why it exited
        due = group.phase == Phase.BACKOFF
        return group.restarts + due - int(timers.first(("restarts", rollout, group.name), group.restarts))

    usual = max(map(restarts, old), default=0)
    found = []
    for group in new:
        details = f": {group.message}" if group.message else ""
        if group.phase == Phase.FAILED:
            found.append(Regression(f"group/{group.name} failed{details}"))
        elif (count := restarts(group)) >= MIN_RESTARTS and count > RATIO * usual:
            found.append(Regression(f"group/{group.name} restarted {count} times{details}"))
    return found


def _failing(new: Sequence[Load], old: Sequence[Load]) -> str:
    ours, theirs = (sum(one.failures for one in side) / sum(one.attempts for one in side) for side in (new, old))
    # circuit breakers soon keep requests from a broken group, so a few failures must suffice
    if sum(one.failures for one in new) >= MIN_FAILURES and ours > RATIO * theirs + FAILURE_MARGIN:
        return f"the new groups fail {ours:.0%} of their requests, the old ones {theirs:.0%}"
    return ""


def _slow(new: Sequence[Load], old: Sequence[Load]) -> str:
    if sum(one.attempts for one in new) < MIN_ATTEMPTS:
        return ""
    # a slower group has more streams for the same requests, so the load is compared by requests
    if fmean(one.attempts for one in new) > 1.5 * fmean(one.attempts for one in old):
        return ""
    checks = [("inter-token latency", [x.itl_ms for x in new], [x.itl_ms for x in old], ITL_MARGIN_MS)]
    if _uncached_tokens(new) <= 1.25 * _uncached_tokens(old):
        checks.append(("time to first token", [x.ttft_ms for x in new], [x.ttft_ms for x in old], TTFT_MARGIN_MS))
    for what, ours, theirs, margin in checks:
        now, before = (median([ms for ms in side if ms] or [0.0]) for side in (ours, theirs))
        if before and now > RATIO * before + margin:
            return f"the {what} of the new groups is {now:.0f} ms, of the old ones {before:.0f} ms"
    return ""


def _uncached_tokens(loads: Sequence[Load]) -> float:
    """Return the prompt tokens that an average request had to prefill."""
    return sum(one.prompt_tokens - one.cached_tokens for one in loads) / sum(one.attempts for one in loads)
