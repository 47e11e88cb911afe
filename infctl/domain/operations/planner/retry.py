"""Decides when a failed rollout is tried again without an operator, because its cause may have passed.

A try begins only if no serving group has to stop for it. It is judged like the first, and the delays grow.
"""

from dataclasses import replace

from infctl.domain.operations.planner.assessment import Assessment
from infctl.domain.operations.planner.placement import Placer
from infctl.domain.operations.planner.spec import PoolStatus, State

START_FAILURE_DELAY = 900.0  # such a try costs only a load on free GPUs, about ten minutes for the largest models
OTHER_FAILURE_DELAY = 4 * 3600.0  # clients may notice such a try, so an operator gets the time to undo the rollout
MAX_DELAY = 24 * 3600.0  # a template that stays broken is tried once a day


def schedule(status: PoolStatus, *, failed_to_start: bool) -> PoolStatus:
    """Record when to try again after a failure."""
    first_delay = START_FAILURE_DELAY if failed_to_start else OTHER_FAILURE_DELAY
    delay = min(MAX_DELAY, max(first_delay, 2 * status.retry_after))
    return replace(status, retry_after=delay, failed_to_start=failed_to_start)


def is_due(rollout: Assessment) -> bool:
    status = rollout.status
    if not status.retry_after or status.history[0].state not in (State.FAILED, State.REVERTED):
        return False
    has_waited = rollout.context.timers.age("failed", rollout.key) >= status.retry_after
    if rollout.pool.control.paused or rollout.is_waiting:
        return False
    if rollout.has_failed and rollout.new:  # they were kept, and their daemons try them again
        return all(group.ready for group in rollout.new) and (status.failed_to_start or has_waited)
    return has_waited and _stops_no_group(rollout)


def describe(status: PoolStatus) -> str:
    """Say when a reverted rollout is tried again, or return ""."""
    if not status.retry_after:
        return ""
    return f"it is tried again after {status.retry_after / 60:g} min, once a new group can start beside the old ones"


def _stops_no_group(rollout: Assessment) -> bool:
    is_asleep = not rollout.status.sleep.wants_groups  # it would take another pool's GPUs
    if not is_asleep and not any(group.ready for replicas in rollout.roles.values() for group in replicas.groups):
        return True
    pool = rollout.pool
    return (is_asleep or rollout.policy.max_surge > 0) and all(
        Placer(rollout.context.inventory, pool.spec.name, role, pool.template_hash, spec).capacity()
        for role, spec in pool.spec.roles.items()
    )
