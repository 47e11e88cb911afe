"""Finds groups that fail to start, or serve worse than the old ones. `host_failures` decides what is to blame.

Proof needs enough samples, and a difference above a ratio and a margin. Latency must also stay worse for longer than
the gateways' one-minute window.
"""

from collections.abc import Hashable, Iterable, Iterator, Sequence
from dataclasses import dataclass

from infctl.domain.group.state import ALIVE, Phase
from infctl.domain.model import Role
from infctl.domain.operations.planner.cluster import Group
from infctl.domain.operations.planner.evidence import ENOUGH_REQUESTS, Sample
from infctl.domain.operations.planner.timers import Timers
from infctl.domain.routing.blame.poison import PoisonCounts
from infctl.domain.routing.trial import MIN_FAILURES, MIN_SAMPLES, is_failing

MIN_RESTARTS = 3  # two may be chance, or one poison request
WORSE_RATIO = 2.0  # far above the difference between healthy groups, because a wrong revert costs a second rollout
FAILURE_MARGIN = 0.05  # on top of the ratio, since twice a rate near zero is still near zero
TTFT_MARGIN_MS = 500.0  # likewise; a client hardly notices less
ITL_MARGIN_MS = 2.0  # likewise; very short steps differ by this much through scheduling alone
BUSIER_RATIO = 1.5  # with this much more work than the old groups, load explains a higher latency
LARGE_BATCH = 16  # streams; a smaller batch does not double the time of a step
WINDOW_SECONDS = 60.0
FAILING_FOR = 10.0  # spans several of the gateways' reports; clients get errors meanwhile, so it is short
SLOW_FOR = 90.0  # longer than the window, so that one bad moment cannot last that long
UNPAIRED_FOR = 60.0  # long enough for several of the gateways' pair canaries
BLOCKED_FOR = 300.0  # longer than the GPU checks before a launch


@dataclass(frozen=True, slots=True)
class Regression:
    """What is wrong with `groups`. Until it is `proven`, a rollout only waits."""

    why: str
    groups: Sequence[Group]
    proven: bool = True


def find_start_failures(groups: Iterable[Group], timers: Timers) -> Iterator[Regression]:
    """Yield the groups that cannot start where they are."""
    for group in groups:
        if group.ready or group.drained_by:
            continue
        restarts = _count_restarts(group, timers, "since ready")
        if group.phase == Phase.FAILED:
            yield _regression_of(group, "failed")
        elif restarts >= MIN_RESTARTS:
            yield _regression_of(group, f"restarted {restarts} times")
        elif group.phase not in (*ALIVE, Phase.BACKOFF) and timers.age("blocked", group.name) >= BLOCKED_FOR:
            yield _regression_of(group, "cannot start")


def find_crashes(new: Sequence[Group], old: Sequence[Group], timers: Timers, rollout: Hashable) -> Iterator[Regression]:
    """Yield the new groups that restart much more often than the old ones. `rollout` identifies this attempt."""
    old_restarts = max((_count_restarts(group, timers, rollout) for group in old), default=0)
    for group in new:
        restarts = _count_restarts(group, timers, rollout)
        if restarts >= MIN_RESTARTS and restarts > WORSE_RATIO * old_restarts:
            yield _regression_of(group, f"restarted {restarts} times")


def find_worse_service(new: Sample, old: Sample, timers: Timers, rollout: Hashable) -> Iterator[Regression]:
    """Yield the ways in which the new groups serve worse, each with the groups that show it."""
    for group in new.groups:
        if group.load.unpaired:  # it gets no requests, so it fails none
            proven = timers.age("unpaired", rollout, group.name) >= UNPAIRED_FOR
            yield Regression(f"no pair with group/{group.name} has passed its canary", [group], proven)
    if _fails_more(new, old):
        why = f"the new groups fail {new.failure_rate:.0%} of their requests"
        if old.requests:
            why += f", the old ones {old.failure_rate:.0%}"
        # circuit breakers soon keep requests from a broken group, so a few failures must suffice
        proven = new.failures >= MIN_FAILURES and timers.age("failing", rollout) >= FAILING_FOR
        with_failures = [group for group in new.groups if group.load.failures]
        # a stray failure must not make a second bad host
        failing = [
            group for group in with_failures if group.load.failures > max(1, FAILURE_MARGIN * group.load.attempts)
        ]
        yield Regression(why, failing or with_failures, proven)
    if _decodes_slower(new, old):
        why = f"the inter-token latency of the new groups is {new.itl_ms:.0f} ms, of the old ones {old.itl_ms:.0f} ms"
        # agents' prompts keep arriving, so a prefill must not start the clock again
        proven = timers.total(("slow decode", rollout), counts_now=not _is_filling_its_cache(new, old)) >= SLOW_FOR
        yield Regression(
            why, [group for group in new.groups if (group.load.itl_ms or 0) > WORSE_RATIO * old.itl_ms], proven
        )
    if _starts_slower(new, old):
        why = f"the time to first token of the new groups is {new.ttft_ms:.0f} ms, of the old ones {old.ttft_ms:.0f} ms"
        slow = [group for group in new.groups if (group.load.ttft_ms or 0) > WORSE_RATIO * old.ttft_ms]
        yield Regression(why, slow, timers.age("slow prefill", rollout) >= SLOW_FOR)


def find_late_failure(groups: Sequence[Group], poison: PoisonCounts, timers: Timers, rollout: Hashable) -> str:
    """Say why most groups of a role fail after their rollout, or return "". One host's fault is not the template's."""
    reasons = {crash.groups[0].name: crash.why for crash in find_crashes(groups, (), timers, rollout)}
    reasons |= {group.name: _regression_of(group, "failed").why for group in groups if group.phase == Phase.FAILED}
    if _is_poison_to_blame(groups, poison):
        reasons = {}
    for group in groups:
        load = group.load
        if is_failing(load.failures, load.attempts + load.streams):
            reasons[group.name] = f"group/{group.name} failed {load.failures} requests in a minute"
    failing_hosts = {group.nodes for group in groups if group.name in reasons}
    if len(failing_hosts) == 1 and any(group.ready and group.nodes not in failing_hosts for group in groups):
        return ""
    if 2 * len(reasons) <= len(groups) or timers.age("late failure", rollout, groups[0].role) < FAILING_FOR:
        return ""
    return f"{len(reasons)} of {len(groups)} groups fail since the rollout; {next(iter(reasons.values()))}"


def _is_poison_to_blame(groups: Sequence[Group], poison: PoisonCounts) -> bool:
    """Check whether a few requests explain the crashes. A template that most requests crash is broken."""
    if not poison.suspects:
        return False
    may_serve_again = any(group.phase != Phase.FAILED for group in groups)
    is_too_early = poison.suspects < MIN_FAILURES and may_serve_again
    return poison.finished > poison.suspects or is_too_early


def _regression_of(group: Group, symptom: str) -> Regression:
    details = f": {group.message}" if group.message else ""
    return Regression(f"group/{group.name} {symptom}{details}", [group])


def _count_restarts(group: Group, timers: Timers, period: Hashable) -> int:
    return group.crashes - timers.first(("restarts", period, group.name), group.restarts - group.external_restarts)


def _fails_more(new: Sample, old: Sample) -> bool:
    if old.requests < MIN_SAMPLES:
        return is_failing(new.failures, new.requests)
    return new.failure_rate > WORSE_RATIO * old.failure_rate + FAILURE_MARGIN


def _decodes_slower(new: Sample, old: Sample) -> bool:
    if not old.itl_ms or new.itl_ms <= WORSE_RATIO * old.itl_ms + ITL_MARGIN_MS:
        return False
    new_batch = new.per_group(new.streams)
    old_batch = old.per_group(old.streams)
    generates_more = new_batch / new.itl_ms > BUSIER_RATIO * old_batch / old.itl_ms
    # When traffic dips, the fast groups empty first, so a slow one generates more from its backlog alone.
    serves_more = new.per_group(new.served) >= BUSIER_RATIO * old.per_group(old.served)
    trades_latency_for_throughput = generates_more and serves_more
    return new_batch < LARGE_BATCH or not trades_latency_for_throughput


def _is_filling_its_cache(new: Sample, old: Sample) -> bool:
    """Check whether more prefill explains the slow decoding: an engine does not decode while it prefills."""
    rate = new.prefill_rate or old.prefill_rate
    if not rate or WORSE_RATIO * rate < old.prefill_rate or new.decoders[0].role != Role.UNIFIED:
        return False
    for group in new.decoders:
        load = group.load
        if load.waiting > load.just_sent and load.streams - load.waiting < group.max_running:
            return True  # a prompt is counted only once it is done
    extra_tokens = new.per_group(new.uncached_tokens) - old.per_group(old.uncached_tokens)
    old_decode_seconds = max(1.0, WINDOW_SECONDS - old.per_group(old.uncached_tokens) / rate)
    share_left = 1 - extra_tokens / rate / old_decode_seconds
    return new.itl_ms * share_left <= WORSE_RATIO * old.itl_ms


def _starts_slower(new: Sample, old: Sample) -> bool:
    if min(new.requests, old.requests) < ENOUGH_REQUESTS or not old.ttft_ms:
        return False
    if sum(group.load.streams for group in new.decoders) >= new.slots:
        return False  # requests wait for a slot, which says nothing about prefill
    is_busier = new.per_group(new.requests) > BUSIER_RATIO * old.per_group(old.requests)
    has_colder_cache = new.uncached_tokens / new.requests > 1.25 * old.uncached_tokens / old.requests
    return new.ttft_ms > WORSE_RATIO * old.ttft_ms + TTFT_MARGIN_MS and not is_busier and not has_colder_cache
