"""Completes the planner's pool statuses for the store, and describes their changes as events."""

from collections.abc import Iterator

from msgspec.structs import replace

from infctl.domain.group.state import Phase
from infctl.domain.operations.planner.actions import Create
from infctl.domain.operations.planner.cluster import Cluster, DrainedBy
from infctl.domain.operations.planner.plan import Plan
from infctl.store.pool_revisions import record_settings
from infctl.store.records.cluster import EventRecord
from infctl.store.records.controller import PoolStatus
from infctl_daemon.controller.inputs import convert
from infctl_daemon.controller.snapshot import Snapshot
from infctl_daemon.controller.writes import build_event


def build_statuses(snapshot: Snapshot, cluster: Cluster, plan: Plan) -> dict[str, PoolStatus]:
    by_pool = {}
    served_models = {endpoint.model for endpoint in snapshot.endpoints.values()}
    for name, planned in plan.statuses.items():
        status = convert(planned, PoolStatus)
        before = snapshot.pool_status.get(name)
        # the planner acts on a new goal only once that is stored
        is_goal_stored = before is not None and _goal_of(before) == _goal_of(status)
        by_pool[name] = replace(
            status,
            spec_revision=snapshot.revision_of(snapshot.keys.pool_spec(name)),
            control_revision=snapshot.revision_of(snapshot.keys.pool_rollout(name)),
            history=record_settings(status.history, snapshot.pools[name], before, served_models),
            may_stop=_find_stoppable(snapshot, cluster, plan, status) if is_goal_stored else {},
            updated_at=before.updated_at if before else "",
        )
        if snapshot.pools[name].may_sleep:
            by_pool[name] = _remember_endpoints(snapshot, by_pool[name], before or status)
    return by_pool


def _remember_endpoints(snapshot: Snapshot, status: PoolStatus, before: PoolStatus) -> PoolStatus:
    endpoints = [endpoint for endpoint in snapshot.endpoints.values() if endpoint.pool == status.pool]
    routes = sorted({route for endpoint in endpoints for route in endpoint.routes})
    context_length = min((endpoint.context_length for endpoint in endpoints), default=before.context_length)
    return replace(status, routes=routes or before.routes, context_length=context_length)


def describe_changes(before: PoolStatus | None, status: PoolStatus) -> Iterator[EventRecord]:
    subject = f"pool/{status.pool}"
    if before is None or (before.rollout_state, before.target) != (status.rollout_state, status.target):
        yield build_event(f"rollout.{status.rollout_state}", subject, status.message, template_hash=status.target)
    if before is not None and before.sleep.state != status.sleep.state:
        yield build_event(f"pool.{status.sleep.state}", subject, status.sleep.message)
    reported_groups = {failure.group for failure in before.host_failures} if before else set()
    for failure in status.host_failures:
        if failure.group and failure.group not in reported_groups:
            yield build_event("pool.host-avoided", subject, f"node/{', node/'.join(failure.nodes)}: {failure.why}")
    for role, new_role in status.roles.items():
        old_role = before.roles.get(role) if before else None
        if old_role is not None and old_role.desired != new_role.desired:
            yield build_event("pool.scaled", subject, f"{role} replicas from {old_role.desired} to {new_role.desired}")
        if new_role.unplaced and not (old_role and old_role.unplaced):
            why = "".join(f"; node/{node}: {why}" for node, why in list(new_role.why_unplaced.items())[:3])
            yield build_event("pool.unplaced", subject, f"no room for {new_role.unplaced} of the {role} groups{why}")


def _goal_of(status: PoolStatus) -> object:
    return (
        status.target,
        status.promoted,
        status.retries,
        {role: role_status.desired for role, role_status in status.roles.items()},
    )


def _find_stoppable(snapshot: Snapshot, cluster: Cluster, plan: Plan, status: PoolStatus) -> dict[str, str]:
    """Return the groups on drained nodes that need not wait: their role is complete, or nothing more is starting."""
    groups = [group for group in cluster.groups if group.pool == status.pool and group.template_hash]
    staying = [
        group for group in groups if group.drained_by is DrainedBy.NOBODY and snapshot.is_alive(group.hosts[0].node)
    ]
    starting = {action.role for action in plan.actions if isinstance(action, Create) and action.pool == status.pool}
    starting |= {group.role for group in staying if not group.ready and group.phase != Phase.FAILED}
    for role, role_status in status.roles.items():
        if sum(group.ready and group.role == role for group in staying) >= role_status.desired:
            starting.discard(role)
    held = (
        group
        for group in groups
        if group.drained_by is DrainedBy.NODE and group.name in snapshot.holds and not group.stopped
    )
    return {group.name: snapshot.holds[group.name].intent for group in held if group.role not in starting}
