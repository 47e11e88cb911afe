"""Completes the planner's pool statuses for the store, and describes their changes as events."""

from __future__ import annotations

from collections.abc import Iterator

from msgspec.structs import replace

from infctl.domain.group.state import Phase
from infctl.domain.operations.planner.actions import Create
from infctl.domain.operations.planner.cluster import Cluster, DrainedBy
from infctl.domain.operations.planner.plan import Plan
from infctl.domain.operations.planner.spec import State
from infctl.store.controller_records import PoolStatus, RoleStatus
from infctl.store.pool_revisions import record_settings
from infctl.store.records import EventRecord
from infctl_daemon.controller.inputs import convert, is_too_old
from infctl_daemon.controller.snapshot import Snapshot
from infctl_daemon.controller.writes import event

TOO_OLD = "its daemon is too old for templates: upgrade it"


def statuses(s: Snapshot, cluster: Cluster, plan: Plan) -> dict[str, PoolStatus]:
    found = {}
    served_models = {endpoint.model for endpoint in s.endpoints.values()}
    for name, planned in plan.statuses.items():
        status = convert(planned, PoolStatus)
        before = s.pool_status.get(name)
        # the planner acts on a new goal only once that is stored
        acting = before is not None and _goal(before) == _goal(status)
        found[name] = replace(
            status,
            spec_revision=s.revision_of(s.keys.pool_spec(name)),
            control_revision=s.revision_of(s.keys.pool_rollout(name)),
            roles={role: _explained(s, one) for role, one in status.roles.items()},
            history=record_settings(status.history, s.pools[name], before, served_models),
            may_stop=_may_stop(s, cluster, plan, status) if acting else {},
            updated_at=before.updated_at if before else "",
        )
    return found


def changes(before: PoolStatus | None, status: PoolStatus) -> Iterator[EventRecord]:
    subject = f"pool/{status.pool}"
    if before is None or _rollout(before) != _rollout(status):
        yield event(f"rollout.{status.state}", subject, status.message, template_hash=status.target)
    known = {failure.group for failure in before.host_failures} if before else set()
    for failure in status.host_failures:
        if failure.group and failure.group not in known:
            yield event("pool.host-avoided", subject, f"node/{', node/'.join(failure.nodes)}: {failure.why}")
    for role, now in status.roles.items():
        was = before.roles.get(role) if before else None
        if was is not None and was.desired != now.desired:
            yield event("pool.scaled", subject, f"{role} replicas from {was.desired} to {now.desired}")
        if now.unplaced and not (was and was.unplaced):
            why = "".join(f"; node/{node}: {why}" for node, why in list(now.why_unplaced.items())[:3])
            yield event("pool.unplaced", subject, f"no room for {now.unplaced} of the {role} groups{why}")


def _rollout(status: PoolStatus) -> tuple[str, str]:
    """Return the state and target. A pool that only waits for a restarted or added group has no rollout."""
    done = status.state == State.PROGRESSING and status.history and status.history[0].state == State.COMPLETE
    return State.COMPLETE if done else status.state, status.target


def _goal(status: PoolStatus) -> object:
    return status.target, status.promoted, status.retries, {role: one.desired for role, one in status.roles.items()}


def _explained(s: Snapshot, role: RoleStatus) -> RoleStatus:
    reasons = {node: TOO_OLD if is_too_old(s, node) else why for node, why in role.why_unplaced.items()}
    return replace(role, why_unplaced=reasons)


def _may_stop(s: Snapshot, cluster: Cluster, plan: Plan, status: PoolStatus) -> dict[str, str]:
    """Return the groups on drained nodes that need not wait: their role is complete, or nothing more is starting."""
    groups = [group for group in cluster.groups if group.pool == status.pool and group.template_hash]
    staying = [group for group in groups if group.drained_by is DrainedBy.NOBODY and s.is_alive(group.hosts[0].node)]
    starting = {one.role for one in plan.actions if isinstance(one, Create) and one.pool == status.pool}
    starting |= {group.role for group in staying if not group.ready and group.phase != Phase.FAILED}
    for role, one in status.roles.items():
        if sum(group.ready and group.role == role for group in staying) >= one.desired:
            starting.discard(role)
    held = (g for g in groups if g.drained_by is DrainedBy.NODE and g.name in s.holds and not g.stopped)
    return {group.name: s.holds[group.name].intent for group in held if group.role not in starting}
