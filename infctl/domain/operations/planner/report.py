"""Describes a pool's groups for its status. The text holds no times, so it changes only when the pool does."""

from collections.abc import Mapping, Sequence
from dataclasses import replace

from infctl.domain.engine.hub import repo_of
from infctl.domain.group.state import Phase
from infctl.domain.operations.planner.availability import Availability
from infctl.domain.operations.planner.cluster import DrainedBy, Group
from infctl.domain.operations.planner.replicas import Replicas
from infctl.domain.operations.planner.spec import Move, PoolStatus, RoleStatus
from infctl.domain.operations.planner.steps import Outcome

RETRY_HINT = (
    "fix the template and apply it, run `infctl rollout undo {0}`, or try again with `infctl rollout resume {0}`"
)


def role_status(replicas: Replicas, before: RoleStatus, outcome: Outcome, target: str) -> RoleStatus:
    staying = replicas.new + replicas.old
    groups = replicas.groups
    # new groups must get requests to be judged; a spare that has taken over keeps its warm cache and stays in service
    spares = sorted(staying, key=lambda g: (g.template_hash != target, not g.ready, g.name in before.spares, g.name))
    count = min(replicas.size, len(staying)) - replicas.desired
    return replace(
        before,
        desired=replicas.desired,
        groups=len(groups),
        ready=sum(group.ready and not group.drained_by for group in groups),
        updated=len(replicas.new),
        spares=sorted(group.name for group in spares[-count:]) if count > 0 else [],
        unplaced=outcome.unplaced,
        why_unplaced=outcome.reasons,
    )


def describe_progress(roles: Mapping[str, Replicas]) -> str:
    parts = []
    for replicas in roles.values():
        if replicas.spec:
            ready = sum(group.ready for group in replicas.new)
            state = "updated and ready" if replicas.old else "ready"
            if ready > replicas.size:
                parts.append(f"{_format_groups(replicas, ready)} {state}, {replicas.size} wanted")
            else:
                parts.append(f"{ready} of {_format_groups(replicas, replicas.size)} {state}")
            parts += [f"group/{group.name} was drained by an operator" for group in replicas.parked[:3]]
    return "; ".join(parts)


def describe(
    pool: str, roles: Mapping[str, Replicas], outcomes: Mapping[str, Outcome], available: Availability
) -> tuple[str, str]:
    """Return what the pool most waits for, or "" if its groups are as wanted, and a hint."""
    for role, replicas in roles.items():
        outcome = outcomes[role]
        if outcome.open_pull and replicas.spec:
            template = replicas.spec.template
            files = "the image"
            if repo_of(template.model_path):
                files = "the image and the weights" if template.image else "the weights"
            return f"waiting for {files} on {outcome.open_pull}", ""
        if outcome.refusal and replicas.shortfall:
            missing = _format_groups(replicas, replicas.shortfall)
            return (
                f"no room for {missing}, so no old one may stop: {outcome.refusal}",
                "bring back or add a node, lower replicas or minReady, or raise rollout.maxUnavailable",
            )
        if outcome.refusal:
            return (
                f"a new group cannot start beside the old ones, and no old one may stop first: {outcome.refusal}",
                "lower minReady, raise rollout.maxUnavailable, or free GPUs and set rollout.maxSurge above 0",
            )
        for group in replicas.new + (replicas.evicted if outcome.unplaced else []):
            if group.phase == Phase.FAILED:
                hint = f"see `infctl logs group/{group.name}`, then run `infctl restart group/{group.name}`"
                details = f": {group.message}" if group.message else ""
                return f"group/{group.name} failed{details}", hint
        if outcome.unplaced:
            why = next((f"node/{node}: {why}" for node, why in outcome.reasons.items()), "the cluster has no nodes")
            hint = f"`infctl describe pool/{pool}` gives the reason for each node"
            return f"no room for {_format_groups(replicas, outcome.unplaced)} ({why})", hint
    for replicas in roles.values():
        if waiting := _describe_wait(replicas, available):
            return f"{describe_progress(roles)}; {waiting}", ""
    parked = [group.name for replicas in roles.values() for group in replicas.parked]
    hint = f"`infctl undrain group/{parked[0]}` starts it again" if parked else ""
    return "", hint


def describe_moves(status: PoolStatus, moves: Sequence[Move]) -> PoolStatus:
    """Add to the message how room is being made, or what an operator has to do for it."""
    if groups := [f"group/{move.awaits_drain_of}" for move in moves if move.awaits_drain_of]:
        why = f"{' and '.join(groups)} would have to stop and move, which minReady or maxUnavailable forbids"
        command = f"infctl drain {' '.join(groups)} --allow-below-min -m 'make room'"
        hint = f"add GPUs, or accept the downtime and run `{command}`; the controller does the rest"
        return replace(status, message=f"{status.message}; {why}", hint=hint)
    if any(move.source for move in moves):
        return replace(status, message=f"{status.message}; other groups are moving to make room")
    return status


def describe_budget(available: Availability) -> str:
    """Say which operators' drains and restarts use up the disruption budget, or return ""."""
    holders = [group for group in available.disrupted if group.drained_by is not DrainedBy.CONTROLLER]
    if not holders:
        return ""
    return f"waiting for budgets.disruptions, in use by {', '.join(map(_name_with_operation, holders[:3]))}"


def _name_with_operation(group: Group) -> str:
    return f"group/{group.name} ({group.operation})" if group.operation else f"group/{group.name}"


def _describe_wait(replicas: Replicas, available: Availability) -> str:
    """Name what has to happen next. Why a group is replaced comes last, because that may be long past."""
    for group in replicas.leaving:
        return f"draining {_name_with_operation(group)}"
    for group in replicas.new:
        if not group.ready:
            why = replicas.trouble.get(group.name) or group.operation or group.message
            if not why and group.is_starting:
                why = group.phase
            details = f": {why}" if why else ""
            return f"waiting for group/{group.name}{details}"
    for group in replicas.evicted:
        return f"replacing {_name_with_operation(group)}: {replicas.trouble[group.name]}"
    for group in replicas.new:
        if group not in available and len(replicas.new) <= replicas.wanted:
            return f"waiting for group/{group.name} to prove healthy"
    if replicas.old:
        return f"{_format_groups(replicas, len(replicas.old))} left to replace"
    if extra := len(replicas.new) + len(replicas.parked) - replicas.size:
        return f"{_format_groups(replicas, abs(extra))} left to {'remove' if extra > 0 else 'start'}"
    return ""


def _format_groups(replicas: Replicas, count: int) -> str:
    role = "" if replicas.role == "unified" else f"{replicas.role} "
    return f"{count} {role}group{'s' * (count != 1)}"
