"""Decides what a pool's status must record: a retry, a revert, a promotion, a host to avoid or a replica count."""

from dataclasses import replace

from infctl.domain.operations.planner import history, host_failures, retry
from infctl.domain.operations.planner.assessment import Assessment
from infctl.domain.operations.planner.autoscale import autoscale, measure_load_time
from infctl.domain.operations.planner.placement import Placer
from infctl.domain.operations.planner.regression import (
    find_late_failure,
    find_start_failures,
)
from infctl.domain.operations.planner.replicas import Replicas
from infctl.domain.operations.planner.spec import PoolStatus, RoleStatus, SleepState, State
from infctl.domain.routing.trial import WATCH_FOR

MAX_MOVES = 16  # failed groups in one plan; each needs a look at every node


def decide(rollout: Assessment) -> PoolStatus:
    """Return the status with any retry, failure, promotion or new replica count."""
    status = rollout.status
    pool = rollout.pool
    if rollout.is_retrying or retry.is_due(rollout):
        if rollout.is_retrying and rollout.find_broken():
            return status
        retries = pool.control.retries
        status = replace(status, target=pool.template_hash, retries=retries, host_failures=(), evidence="")
        return status if status.target == status.stable else history.mark(status, State.PROGRESSING)
    if (changed := _watch_after_rollout(rollout) or _assign_blame(rollout)) is not None:
        return changed
    if rollout.is_judged and (why := rollout.find_missing_weights()):
        return _fail(rollout, why, failed_to_start=True)
    if rollout.is_judged and rollout.new and status.sleep.state == SleepState.ASLEEP:
        why = f"group/{rollout.new[0].name} failed to start, and another pool needs its GPUs"
        return _fail(rollout, why, failed_to_start=True)
    if rollout.on_trial and rollout.is_overdue():
        return _fail(rollout, f"no progress for {rollout.policy.progress_deadline:g} s: {status.message}")
    if rollout.in_canary and not rollout.has_failed:
        automatic = rollout.policy.auto_promote and not rollout.is_waiting and rollout.has_healthy_canaries
        if automatic or pool.control.promoted == status.target:
            return replace(status, promoted=True)
    return replace(status, roles={role: _scale(rollout, rollout.roles[role]) for role in status.roles})


def _watch_after_rollout(rollout: Assessment) -> PoolStatus | None:
    """Return the new status if the last rollout has to be reverted after all, or no longer can be."""
    status = rollout.status
    timers = rollout.context.timers
    if not status.previous:
        return None
    may_revert = rollout.policy.auto_revert and not rollout.on_trial and history.revision(status, status.previous)
    if not may_revert or timers.age("rolled out", rollout.key) >= WATCH_FOR:
        return replace(status, previous="")
    if rollout.pool.control.paused or rollout.is_waiting:
        return None
    moved = {failure.group for failure in status.host_failures}
    for role, replicas in rollout.roles.items():
        groups = [group for group in rollout.new if group.role == role]
        groups += [group for group in replicas.evicted if group.name in moved]
        if why := find_late_failure(groups, rollout.pool.poison, timers, rollout.key):
            reverted = replace(status, target=status.previous, stable=status.previous, previous="", promoted=False)
            return history.mark(retry.schedule(reverted, failed_to_start=False), State.REVERTING, why)
    return None


def _assign_blame(rollout: Assessment) -> PoolStatus | None:
    """Return the new status if groups have to try another host, or the template on trial has failed."""
    groups = [group for group in rollout.old if group.template_hash == rollout.status.stable]
    if rollout.is_judged or not rollout.on_trial:
        groups += rollout.new
    excused = host_failures.find_shared_outage(rollout.status, groups, rollout.context.timers)
    start_failures = list(find_start_failures(groups, rollout.context.timers))
    failing = [failure.groups[0] for failure in start_failures]
    suspects = rollout.pool.poison.suspects
    excused |= host_failures.find_crashed_by_requests(rollout.status, failing, suspects, rollout.context.timers)
    regressions = [*start_failures, *rollout.regressions]
    status = rollout.status
    given_up = set()
    moved: set[str] = set()
    for regression in regressions:
        if not regression.proven or len(moved) >= MAX_MOVES:
            continue
        group = regression.groups[0]
        if group.name in moved | excused or (group.role, group.template_hash) in given_up:
            continue
        replicas = rollout.roles[group.role]
        blamed = host_failures.record(status, regression)
        why_not = host_failures.why_not_move(blamed, group, replicas, rollout.context.inventory)
        if why_not and rollout.on_trial and group.template_hash == status.target:
            return _fail(rollout, f"{regression.why} ({why_not})", failed_to_start=regression in start_failures)
        if why_not and not host_failures.working_hosts(blamed, group, replicas):
            given_up.add((group.role, group.template_hash))
        else:
            status = blamed
            moved.update(failed.name for failed in regression.groups)
    return status if moved else None


def _scale(rollout: Assessment, replicas: Replicas) -> RoleStatus:
    status = rollout.status
    timers = rollout.context.timers
    role_status = status.roles[replicas.role]
    if replicas.spec is None or replicas.spec.autoscale is None or not status.sleep.wants_groups:
        return role_status
    inventory = rollout.context.inventory
    placer = Placer(inventory, status.pool, replicas.role, status.target, replicas.spec, status)
    load_seconds = measure_load_time(replicas, role_status.load_seconds, timers)
    steady = not (rollout.on_trial or rollout.has_old or rollout.is_waiting) and rollout.pool.spec.disruptions > 0
    desired = autoscale(rollout.pool, replicas, timers, placer.capacity, load_seconds=load_seconds, may_shrink=steady)
    return replace(role_status, desired=desired, load_seconds=load_seconds)


def _fail(rollout: Assessment, why: str, *, failed_to_start: bool = False) -> PoolStatus:
    status = replace(rollout.status, promoted=False, evidence=rollout.evidence)
    status = retry.schedule(status, failed_to_start=failed_to_start)
    if rollout.policy.auto_revert and history.revision(status, status.stable):
        return history.mark(replace(status, target=status.stable), State.REVERTING, why)
    return history.mark(status, State.FAILED, why)
