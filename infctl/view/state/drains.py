"""The status, age and restarts of groups and the phase of nodes, as all views show them; intents in progress."""

from collections.abc import Iterable, Mapping

from infctl.domain.operations.intents import CLOSED
from infctl.store.gateway_workers import group_workers
from infctl.store.records.gateways import GatewayRecord
from infctl.store.records.intents import Intent, IntentStatus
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
    """Return the number of launches after the first; a daemon of 0.1.0 counts only since its own start."""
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


def node_phase(snapshot: Snapshot, name: str, groups: Iterable[str] | None = None) -> str:
    """Return the phase of a responding node. Pass `groups` from `list_groups_by_node` to avoid a scan per node."""
    spec = snapshot.node_specs.get(name)
    if spec is None or not spec.cordoned:
        return "Ready"
    if not spec.drain:
        return "Cordoned"
    own_groups = groups_on(snapshot, name) if groups is None else groups
    return "Drained" if all(group_phase(snapshot, group) in AT_REST for group in own_groups) else "Draining"


def groups_on(snapshot: Snapshot, node: str) -> list[str]:
    """Return the groups placed or running on the node, whichever node owns them."""
    by_spec = {g.name for g in snapshot.groups.values() if any(host.node == node for host in g.placement)}
    running = {hosts[node].group for hosts in snapshot.parts.values() if node in hosts}
    return sorted(by_spec | (running & snapshot.groups.keys()))


def list_groups_by_node(snapshot: Snapshot) -> dict[str, list[str]]:
    """Return `groups_on` for every node that has groups, in one pass."""
    by_node: dict[str, set[str]] = {}
    for name, group in snapshot.groups.items():
        for node in [host.node for host in group.hosts] or (group.node,):
            by_node.setdefault(node, set()).add(name)
    for hosts in snapshot.parts.values():
        for node, part in hosts.items():
            if part.group in snapshot.groups:
                by_node.setdefault(node, set()).add(part.group)
    return {node: sorted(groups) for node, groups in by_node.items()}


def executors(snapshot: Snapshot, node: str) -> list[str]:
    """Return the nodes whose daemons execute a drain or undrain of `node`.

    These are the node itself and the owners of groups that are placed on it or still held by its drain.
    """
    groups = {
        *groups_on(snapshot, node),
        *(g for g, hold in snapshot.holds.items() if hold.by == f"node/{node}" and g in snapshot.groups),
    }
    return [node, *sorted({snapshot.groups[group].node for group in groups} - {node})]


def why_held(snapshot: Snapshot, name: str) -> str:
    """Say who holds the group and why, or return ""."""
    hold = snapshot.holds.get(name)
    return f"by {hold.actor}{f': {hold.reason}' if hold.reason else ''}" if hold else ""


def gateway_requests(gateways: Iterable[GatewayRecord], name: str) -> int:
    """Count the requests in flight at a gateway, including those of the processes that it replaced."""
    return sum(
        gateway.requests_in_flight
        for gateway in gateways
        if name in (gateway.gateway, gateway.worker_of, gateway.replaced_by)
    )


def gateway_phase(snapshot: Snapshot, name: str) -> str:
    """Return Ready, Draining, Drained or Replaced."""
    workers = group_workers(snapshot.gateways)[name]
    if all(worker.replaced_by for worker in workers):
        return "Replaced"
    if not any(worker.drained for worker in workers):
        return "Ready"
    return "Draining" if gateway_requests(snapshot.gateways.values(), name) else "Drained"


def open_intents(snapshot: Snapshot, *targets: str) -> list[tuple[Intent, list[IntentStatus]]]:
    """Return the unfinished intents for these targets, oldest first, with their executors' statuses."""
    intents = []
    for name, intent in sorted(snapshot.intents.items()):
        statuses = {
            executor: status
            for (intent_id, executor), status in sorted(snapshot.intent_status.items())
            if intent_id == name
        }
        if intent.target in targets and not is_over(intent, statuses):
            intents.append((intent, list(statuses.values())))
    return intents


def is_over(intent: Intent, statuses: Mapping[str, IntentStatus]) -> bool:
    """Return whether all executors have finished (any one, if the intent names none). `statuses` is by executor."""
    closed = {executor for executor, status in statuses.items() if status.state in CLOSED}
    return closed.issuperset(intent.executors) if intent.executors else bool(closed)


INTENT_HEADS = ("INTENT", "KIND", "TARGET", "BY", "STATE", "STREAMS", "WAITING FOR", "NEXT")


def intent_rows(snapshot: Snapshot, *targets: str) -> list[tuple[str, ...]]:
    """Return one row per group of each unfinished intent."""
    rows: list[tuple[str, ...]] = []
    for intent, statuses in open_intents(snapshot, *targets):
        head = (intent.intent, intent.kind, intent.target, intent.actor)
        drains = [drain for status in statuses for drain in status.groups]
        if not drains:
            rows.append((*head, statuses[0].state if statuses else "not started", "-", "-", "-"))
        for drain in drains:
            next_step = f"{drain.next} at {drain.next_at}" if drain.next else "-"
            rows.append(
                (
                    *head,
                    drain.outcome or f"{drain.group} {drain.stage}",
                    str(drain.streams),
                    drain.waits_for or "-",
                    next_step,
                )
            )
        not_started = [
            f"node/{node}" for node in intent.executors if all(status.executor != f"node/{node}" for status in statuses)
        ]
        if not_started and drains:
            rows.append((*head, "not started", "-", ", ".join(not_started), "-"))
    return rows
