"""Tells a bad host from a bad template by trying other hosts, and remembers where a template has failed.

A host is the pool's last choice until the failure is forgotten. During a back-off it comes even after those.
"""

from collections.abc import Hashable, Sequence
from dataclasses import replace

from infctl.domain.backoff import backoff_delay
from infctl.domain.group.state import ALIVE, Phase
from infctl.domain.operations.planner.availability import PARTNER
from infctl.domain.operations.planner.cluster import Group
from infctl.domain.operations.planner.history import role_specs
from infctl.domain.operations.planner.inventory import Inventory
from infctl.domain.operations.planner.placement import Placer
from infctl.domain.operations.planner.regression import Regression
from infctl.domain.operations.planner.replicas import Context, Replicas
from infctl.domain.operations.planner.spec import HostFailure, PoolStatus
from infctl.domain.operations.planner.timers import Timers

HOSTS_TO_START_ON = 3  # placement prefers empty hosts, and bad ones are empty
HOSTS_TO_SERVE_ON = 2  # fewer, because clients notice each try
FIRST_BACKOFF = 300.0  # a passing fault, such as a late mount, is usually over by then
MAX_BACKOFF = 3600.0  # a repaired host is used again within the hour
FORGET_AFTER = 4 * 3600.0  # long enough for a broken template to run out of hosts and be reverted
SHARED_OUTAGE_WAIT = 600.0  # by then the daemons have tried many times where the groups are
SUSPECT_WAIT = 90.0  # for the verdict on a request, or else another try where the group is
MAX_REMEMBERED = 100
MAX_REASON_LENGTH = 500


def expire(status: PoolStatus, groups: Sequence[Group], context: Context) -> PoolStatus:
    """End the back-offs that are over, and drop the failures that say nothing any more."""
    if not status.host_failures:
        return replace(status, host_failures=())
    by_name = {group.name: group for group in groups}
    working = {group.template_hash for group in groups if group.ready}
    failures = []
    for failure in status.host_failures:
        group = by_name.get(failure.group)
        key = (status.pool, failure.template_hash, *failure.nodes, failure.count)
        age = context.timers.age("host failure", *key)
        there = (peer for peer in groups if (peer.nodes, peer.template_hash) == (failure.nodes, failure.template_hash))
        ready_there = {peer.name for peer in there if peer.ready}
        has_started = bool(ready_there - context.timers.first(("ready beside", key), ready_there))
        has_recovered = (group.ready if group else has_started) and not failure.while_serving
        is_forgotten = group is None and age >= FORGET_AFTER
        if has_recovered or is_forgotten or failure.template_hash not in (status.target, status.stable):
            continue
        is_over = age >= _backoff(failure, status, is_working=failure.template_hash in working)
        # whoever repairs a host restarts its daemon or the host itself
        is_over |= _has_daemon_restarted(failure, context, key) and not _is_on_trial(status, failure.template_hash)
        may_retry = is_over and not (group and group.is_starting)
        name = failure.group if group else ""  # the next group of that name has not failed
        failures.append(replace(failure, group=name, backing_off=failure.backing_off and not may_retry))
    return replace(status, host_failures=tuple(failures))


def _is_on_trial(status: PoolStatus, template_hash: str) -> bool:
    return status.stable not in ("", template_hash)


def _backoff(failure: HostFailure, status: PoolStatus, *, is_working: bool) -> float:
    if is_working or failure.template_hash == status.stable:
        return backoff_delay(failure.count - 1, FIRST_BACKOFF, MAX_BACKOFF)
    if _is_on_trial(status, failure.template_hash):
        return FORGET_AFTER  # a rollout must run out of hosts to be reverted, however slowly its groups fail
    return MAX_BACKOFF  # it has never served, and each new host may have to download its model


def _has_daemon_restarted(failure: HostFailure, context: Context, key: Hashable) -> bool:
    nodes = (context.nodes.by_name.get(name) for name in failure.nodes)
    incarnations = {node.incarnation for node in nodes if node and node.alive}
    return bool(incarnations - context.timers.first(("failed under", key), incarnations))


def find_shared_outage(status: PoolStatus, groups: Sequence[Group], timers: Timers) -> set[str]:
    """Return the groups whose failures say nothing about their hosts yet, because their peers were down too.

    After a power loss the model's mount is late everywhere. Moving groups then would leave them all on the host that
    was tried last. A group stays until it fails a launch that began while a peer served.
    """
    excused = set()
    for role in status.roles:
        peers = [group for group in groups if group.role == role and group.template_hash == status.stable]
        is_shared = len({group.nodes for group in peers}) > 1 and not any(group.ready for group in peers)
        for group in peers:
            key = ("restarts in a shared outage", group.name)
            restarts = group.restarts if is_shared else timers.recall(key, None)
            if group.ready or restarts is None:
                continue
            has_failed_alone = group.restarts > restarts and group.phase in (Phase.BACKOFF, Phase.FAILED)
            if not has_failed_alone and timers.age("shared outage", group.name) < SHARED_OUTAGE_WAIT:
                timers.remember(key, restarts)
                excused.add(group.name)
    return excused


def find_crashed_by_requests(status: PoolStatus, groups: Sequence[Group], suspects: int, timers: Timers) -> set[str]:
    """Return those of the failing groups that wait, because requests are suspected of crashing the pool's engines.

    Waiting requests may crash each launch before we see it ready, which looks like a group that cannot start.
    """
    excused = set()
    for group in groups:
        key = ("failed among suspects", group.name)
        is_suspected = suspects > 0 or timers.recall(key, False)
        if is_suspected and group.template_hash == status.stable:
            timers.remember(key, True)
            if timers.total(("waits for a verdict", group.name), counts_now=group.phase not in ALIVE) < SUSPECT_WAIT:
                excused.add(group.name)
    return excused


def record(status: PoolStatus, regression: Regression) -> PoolStatus:
    """Blame the hosts of the regression's groups, which moves those groups."""
    failures = list(status.host_failures)
    for group in regression.groups:
        earlier = [old for old in failures if (old.nodes, old.template_hash) == (group.nodes, group.template_hash)]
        count = 1 + max((old.count for old in earlier if not old.backing_off), default=0)
        failures = [old for old in failures if old.group or old not in earlier]
        why = regression.why[:MAX_REASON_LENGTH]
        failures.append(
            HostFailure(group.nodes, group.template_hash, group.name, why, count, while_serving=group.ready)
        )
    # an entry whose group still exists is what moves that group
    for failure in [old for old in failures if not old.group]:
        if len(failures) > MAX_REMEMBERED:
            failures.remove(failure)
    return replace(status, host_failures=tuple(failures))


def working_hosts(status: PoolStatus, group: Group, replicas: Replicas) -> set[tuple[str, ...]]:
    """Return where other groups of the same template serve."""
    failed = {failure.group for failure in status.host_failures}
    peers = (peer for peer in replicas.new + replicas.old if peer.template_hash == group.template_hash)
    return {peer.nodes for peer in peers if peer.ready and peer.name not in failed}


def why_not_move(status: PoolStatus, group: Group, replicas: Replicas, inventory: Inventory) -> str:
    """Say why no other host is worth trying, or return "". `status` has the group's failure recorded."""
    failures = status.host_failures
    is_on_trial = _is_on_trial(status, group.template_hash)
    # outside a rollout, the verdict on the template ends with the back-offs on which it rests
    evidence = (failure for failure in failures if failure.backing_off or is_on_trial)
    failed_hosts = {failure.nodes for failure in evidence if failure.template_hash == group.template_hash}
    limit = HOSTS_TO_SERVE_ON if group.ready else HOSTS_TO_START_ON
    if group.ready and group.role in PARTNER:
        limit += 1  # one bad host fails both halves of a pair
    may_be_one_host = not group.ready and bool(set(group.nodes).intersection(*failed_hosts))
    if len(failed_hosts) >= max(limit, len(working_hosts(status, group, replicas))) and not may_be_one_host:
        return f"it failed on {len(failed_hosts)} hosts"
    if spec := role_specs(status, group.template_hash).get(group.role):
        placer = Placer(inventory, status.pool, group.role, group.template_hash, spec, status)
        if placer.capacity() or placer.capacity({peer.name for peer in replicas.groups}) >= replicas.wanted:
            return ""
    return "no other host is left to try"
