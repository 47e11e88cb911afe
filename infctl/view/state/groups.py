"""The status, age and restarts of groups, as all views show them."""

from infctl.view.state.snapshot import Snapshot

AT_REST = frozenset({"idle", "drained", "failed"})  # no process runs on any host


def group_phase(snapshot: Snapshot, name: str) -> str:
    """Return the phase that the owner reported, refined by a drain and by the state of its endpoint."""
    status = snapshot.group_status.get(name)
    hold = snapshot.holds.get(name)
    endpoint = snapshot.endpoints.get(name)
    if status is None:
        return ""
    if hold is not None and hold.state == "drained" and status.phase == "idle":
        return "drained"
    if status.phase != "ready":
        return status.phase
    if endpoint is not None:
        return endpoint.state
    return "unpublished" if status.node in snapshot.node_leases else "ready"


def group_state(snapshot: Snapshot, name: str) -> str:
    """Return the group's status as every table and page shows it."""
    status = snapshot.group_status.get(name)
    return state_text(group_phase(snapshot, name), status.node in snapshot.node_leases if status else None)


def state_text(phase: str | None, owner_heard: bool | None) -> str:
    """Format a group's phase, with `?` if its owner has stopped responding."""
    return f"{(phase or 'unknown').capitalize()}{'?' if owner_heard is False else ''}"


def group_created(snapshot: Snapshot, name: str) -> str:
    """Return when the group was created; for one from 0.1.0, the earliest time that is still known."""
    spec = snapshot.groups.get(name)
    generation = snapshot.generations.get(name)
    if spec is not None and spec.created_at:
        return spec.created_at
    return (generation.created_at or generation.at) if generation else ""


def group_restarts(snapshot: Snapshot, name: str) -> int | None:
    """Return the number of launches after the first; a record of 0.1.0 counts only since its daemon's start."""
    status = snapshot.group_status.get(name)
    generation = snapshot.generations.get(name)
    if generation is None or not generation.created_at:
        return status.restarts if status else None
    return generation.restarts if generation.created_at == group_created(snapshot, name) else 0


def is_listed(snapshot: Snapshot, name: str) -> bool:
    """Return whether to list the group. A deleted group is listed while any of it may still run."""
    status = snapshot.group_status.get(name)
    is_running = status is not None and (status.phase not in AT_REST or status.processes > 0)
    return name in snapshot.groups or name in snapshot.endpoints or is_running


def why_held(snapshot: Snapshot, name: str) -> str:
    """Say who holds the group and why, or return ""."""
    hold = snapshot.holds.get(name)
    return f"by {hold.actor}{f': {hold.reason}' if hold.reason else ''}" if hold else ""
