"""Plans one pool: judges its rollout, takes the next steps, and reports on both.

Invariant: a decision that later plans depend on (the target, a promotion, a replica count, a host to avoid) is stored
in the status before any action follows from it.
"""

from collections.abc import Sequence
from dataclasses import replace

from infctl.domain.group.state import Phase
from infctl.domain.operations.planner import history, host_failures, retry
from infctl.domain.operations.planner.actions import Action
from infctl.domain.operations.planner.assessment import Assessment
from infctl.domain.operations.planner.cluster import Group, Pool
from infctl.domain.operations.planner.decisions import decide
from infctl.domain.operations.planner.replicas import Context
from infctl.domain.operations.planner.report import (
    RETRY_HINT,
    describe,
    describe_budget,
    describe_progress,
    role_status,
)
from infctl.domain.operations.planner.spec import PoolStatus, RoleStatus, Sleep, SleepState, State
from infctl.domain.operations.planner.spreading import Spreading
from infctl.domain.operations.planner.steps import Stage, Steps
from infctl.domain.operations.planner.timers import Timers

EVIDENCE_INTERVAL = 15.0  # every gateway and daemon receives each change of a status
NO_BUDGET = "budgets.disruptions is 0, so no group that serves may be drained"


def plan_pool(
    pool: Pool, groups: Sequence[Group], context: Context, sleep: Sleep, spreading: Spreading, stamp: str
) -> tuple[list[Action], PoolStatus]:
    """Plan a pool that has templates. `groups` include the hand-written ones."""
    status = host_failures.expire(history.record_spec(pool, stamp), groups, context)
    rollout = Assessment(pool, replace(status, sleep=sleep), groups, context)
    if (decided := decide(rollout)) != rollout.status:
        rollout = Assessment(pool, decided, groups, context)
    is_stored = pool.status is not None and _decisions(pool.status) == _decisions(rollout.status)
    progress = describe_progress(rollout.roles)
    move = spreading.advance(rollout)
    actions, status = _take_steps(rollout)
    if move and status.state == State.PROGRESSING and _is_fully_ready(rollout):
        why = rollout.roles[move.role].trouble[move.source]
        status = replace(status, state=State.COMPLETE, message=f"{progress}; replacing group/{move.source}: {why}")
    if not is_stored:
        return [], status
    return actions, status


def _is_fully_ready(rollout: Assessment) -> bool:
    return all(sum(group.ready for group in role.groups) >= role.wanted for role in rollout.roles.values())


def _decisions(status: PoolStatus) -> object:
    halted = [revision.state == State.FAILED for revision in status.history[:1]]
    counts = {role: role_status.desired for role, role_status in status.roles.items()}
    return status.target, status.promoted, status.retries, halted, counts, tuple(status.host_failures)


def _take_steps(rollout: Assessment) -> tuple[list[Action], PoolStatus]:
    open_pulls = rollout.pool.open_pulls if rollout.status.target == rollout.pool.template_hash else {}
    steps = Steps(rollout.pool.spec, rollout.status, rollout.roles, rollout.available, rollout.context, open_pulls)
    if rollout.is_retrying:
        for group in rollout.find_broken():
            steps.retire(group, "the rollout is retried")
    halted = rollout.is_waiting or rollout.has_failed or bool(rollout.regressions)
    if halted:
        steps.run(Stage.HALTED)
    elif rollout.in_canary:
        steps.run(Stage.CANARY)
    else:
        steps.run(Stage.ALL)
    status = rollout.status
    is_unproven = rollout.on_trial and (halted or not status.sleep.wants_groups)
    is_unfinished = rollout.has_old or is_unproven or rollout.in_canary or status.sleep.is_kept_waiting
    if not is_unfinished and _is_target_serving(rollout, steps):
        previous = status.stable if rollout.on_trial else status.previous
        status = replace(status, stable=status.target, previous=previous)
        reverted = status.target != rollout.pool.template_hash
        status = history.mark(status, State.REVERTED if reverted else State.COMPLETE, status.history[0].message)
    state, message, hint = _describe_state(rollout, status, steps)
    roles = {
        role: role_status(replicas, status.roles.get(role, RoleStatus()), steps.outcomes[role], status.target)
        for role, replicas in rollout.roles.items()
        if replicas.spec
    }
    status = replace(
        status,
        state=state,
        message=message,
        hint=hint,
        roles=roles,
        on_trial=rollout.is_judged and status.stable != status.target,
        evidence=_evidence_to_store(rollout, state),
    )
    return steps.actions, status


def _evidence_to_store(rollout: Assessment, state: State) -> str:
    """Return the latest figures at each turn of the rollout, and otherwise only now and then."""
    if not rollout.is_judged:
        return rollout.status.evidence
    timers = rollout.context.timers
    turn = (state, rollout.awaited, len(rollout.regressions), timers.now // EVIDENCE_INTERVAL)
    return timers.first(("evidence", rollout.key, turn), rollout.evidence)


def _is_target_serving(rollout: Assessment, steps: Steps) -> bool:
    """Check that the target template serves in every role; if it is on trial, on all groups that have a place."""
    for role, replicas in rollout.roles.items():
        available = sum(group in rollout.available for group in replicas.new)
        needed = len(replicas.new) + steps.outcomes[role].created if rollout.on_trial else 0
        if replicas.wanted and available < max(1, needed):
            return False
    return True


def _describe_state(rollout: Assessment, status: PoolStatus, steps: Steps) -> tuple[State, str, str]:
    """Return the pool's state, message and hint."""
    newest = status.history[0]
    name = f"pool/{status.pool}"
    waiting, hint = describe(status.pool, rollout.roles, steps.outcomes, rollout.available)
    if steps.lacks_budget and (holders := describe_budget(rollout.available)):
        waiting = f"{describe_progress(rollout.roles)}; {holders}"
    if rollout.is_retrying:
        return State.PROGRESSING, "removing the failed groups, to try again", ""
    if rollout.has_failed:
        message = f"revision {newest.number} failed: {newest.message}"
        if status.failed_to_start and any(group.is_starting for group in rollout.new):
            message = f"revision {newest.number} failed to start, and is being tried again: {waiting}"
        return State.FAILED, message, RETRY_HINT.format(name)
    stable = history.revision(status, status.stable)
    if stable and newest.state in (State.REVERTING, State.REVERTED):
        verb = "reverting" if newest.state == State.REVERTING else "reverted"
        message = f"{verb} to revision {stable.number}, because revision {newest.number} failed: {newest.message}"
        hint = "; otherwise ".join(filter(None, (RETRY_HINT.format(name), retry.describe(status))))
        return State(newest.state), "; ".join(filter(None, (message, waiting))), hint
    if why := rollout.find_missing_weights():
        return State.FAILED, f"no host can get the weights ({why})", "see `infctl get models`"
    if status.sleep.state == SleepState.NO_ROOM or (status.sleep.is_kept_waiting and status.stable != status.target):
        return State.PROGRESSING, status.sleep.message, ""
    rolling = status.stable != status.target or rollout.has_old
    if not waiting and not rolling:
        return State.COMPLETE, status.sleep.message or describe_progress(rollout.roles), hint
    if rollout.context.nodes.blocked:
        return State.PROGRESSING, "; ".join(filter(None, (waiting, rollout.context.nodes.blocked))), ""
    if not rollout.pool.spec.disruptions and (rollout.is_waiting or steps.lacks_budget):
        return State.PROGRESSING, NO_BUDGET, "raise budgets.disruptions and apply the pool"
    if rollout.is_waiting:
        return State.PAUSED, f"paused; {describe_progress(rollout.roles)}", f"run `infctl rollout resume {name}`"
    if rollout.regressions:
        return State.PROGRESSING, f"waiting to see whether this lasts: {rollout.regressions[0].why}", ""
    if rollout.awaited:
        return State.PROGRESSING, f"{describe_progress(rollout.roles)}; waiting for {rollout.awaited}", ""
    if rollout.in_canary and rollout.has_healthy_canaries and not rollout.policy.auto_promote:
        hint = f"run `infctl rollout promote {name}`, or `infctl rollout undo {name}`"
        return State.AWAITING_PROMOTION, f"the canaries are healthy; {describe_progress(rollout.roles)}", hint
    # with nothing to revert, the controller keeps trying, and the state changes again if it succeeds
    groups = [group for replicas in rollout.roles.values() for group in replicas.new]
    groups += [g for role, replicas in rollout.roles.items() if steps.outcomes[role].unplaced for g in replicas.evicted]
    broken = [group for group in groups if _is_broken(group, rollout.context.timers)]
    failed = not rollout.on_trial and (rollout.is_overdue() or bool(broken))
    state = State.FAILED if failed else State.PROGRESSING
    return state, waiting or describe_progress(rollout.roles), hint


def _is_broken(group: Group, timers: Timers) -> bool:
    """A failed group stays broken during its daemon's retries, or each of them would change the pool's state twice."""
    has_failed = group.phase == Phase.FAILED
    if group.ready or group.drained_by:
        return has_failed
    return timers.has_happened(("failed since ready", group.name), has_failed)
