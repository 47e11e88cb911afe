"""The status, age and restarts of groups and the phase of nodes, as all views show them; intents in progress."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from infctl.domain.operations.intents import CLOSED
from infctl.store.gateway_records import GatewayRecord
from infctl.store.gateway_workers import group_workers
from infctl.store.intent_records import Intent, IntentStatus
from infctl.view.state.snapshot import Snapshot

AT_REST = frozenset({"idle", "drained", "failed"})  # no process runs on any host


def group_phase(s: Snapshot, name: str) -> str:
    """Return the phase that the owner reported, refined by a drain and by the state of its endpoint."""
    status = s.group_status.get(name)
    hold = s.holds.get(name)
    endpoint = s.endpoints.get(name)
    if status is None:
        return ""
    if hold is not None and hold.state == "drained" and status.phase == "idle":
        return "drained"
    if status.phase != "ready":
        return status.phase
    if endpoint is not None:
        return endpoint.state
    return "unpublished" if status.node in s.node_leases else "ready"


def group_state(s: Snapshot, name: str) -> str:
    """Return the group's status as every table and page shows it."""
    status = s.group_status.get(name)
    return state_text(group_phase(s, name), status.node in s.node_leases if status else None)


def state_text(phase: str | None, owner_heard: bool | None) -> str:
    """Format a group's phase, with `?` if its owner has stopped responding."""
    return f"{(phase or 'unknown').capitalize()}{'?' if owner_heard is False else ''}"


def group_created(s: Snapshot, name: str) -> str:
    """Return when the group was created; for one from 0.1.0, the earliest time that is still known."""
    spec = s.groups.get(name)
    generation = s.generations.get(name)
    if spec is not None and spec.created_at:
        return spec.created_at
    return (generation.created_at or generation.at) if generation else ""


def group_restarts(s: Snapshot, name: str) -> int | None:
    """Return the number of launches after the first; a daemon of 0.1.0 counts only since its own start."""
    status = s.group_status.get(name)
    generation = s.generations.get(name)
    if generation is None or not generation.created_at:
        return status.restarts if status else None
    return generation.restarts if generation.created_at == group_created(s, name) else 0


def is_there(s: Snapshot, name: str) -> bool:
    """Return whether to list the group. A deleted group is listed while any of it may still run."""
    status = s.group_status.get(name)
    runs = status is not None and (status.phase not in AT_REST or status.processes > 0)
    return name in s.groups or name in s.endpoints or runs


def node_phase(s: Snapshot, name: str, groups: Iterable[str] | None = None) -> str:
    """Return the phase of a responding node. Pass `groups` from `placed` to avoid a scan per node."""
    spec = s.node_specs.get(name)
    if spec is None or not spec.cordoned:
        return "Ready"
    if not spec.drain:
        return "Cordoned"
    found = groups_on(s, name) if groups is None else groups
    return "Drained" if all(group_phase(s, group) in AT_REST for group in found) else "Draining"


def groups_on(s: Snapshot, node: str) -> list[str]:
    """Return the groups placed or running on the node, whichever node owns them."""
    wanted = {g.name for g in s.groups.values() if any(host.node == node for host in g.placement)}
    run = {hosts[node].group for hosts in s.parts.values() if node in hosts}
    return sorted(wanted | (run & s.groups.keys()))


def placed(s: Snapshot) -> dict[str, list[str]]:
    """Return `groups_on` for every node that has groups, in one pass."""
    found: dict[str, set[str]] = {}
    for name, group in s.groups.items():
        for node in [host.node for host in group.hosts] or (group.node,):
            found.setdefault(node, set()).add(name)
    for hosts in s.parts.values():
        for node, part in hosts.items():
            if part.group in s.groups:
                found.setdefault(node, set()).add(part.group)
    return {node: sorted(groups) for node, groups in found.items()}


def executors(s: Snapshot, node: str) -> list[str]:
    """Return the nodes whose daemons execute a drain or undrain of `node`.

    These are the node itself and the owners of groups that are placed on it or still held by its drain.
    """
    groups = {*groups_on(s, node), *(g for g, hold in s.holds.items() if hold.by == f"node/{node}" and g in s.groups)}
    return [node, *sorted({s.groups[group].node for group in groups} - {node})]


def why_held(s: Snapshot, name: str) -> str:
    """Say who holds the group and why, or return ""."""
    hold = s.holds.get(name)
    return f"by {hold.actor}{f': {hold.reason}' if hold.reason else ''}" if hold else ""


def gateway_requests(gateways: Iterable[GatewayRecord], name: str) -> int:
    """Count the requests in flight at a gateway, including those of the processes that it replaced."""
    return sum(one.streams + one.queued for one in gateways if name in (one.gateway, one.worker_of, one.replaced_by))


def gateway_phase(s: Snapshot, name: str) -> str:
    """Return Ready, Draining, Drained or Replaced."""
    workers = group_workers(s.gateways)[name]
    if all(worker.replaced_by for worker in workers):
        return "Replaced"
    if not any(worker.drained for worker in workers):
        return "Ready"
    return "Draining" if gateway_requests(s.gateways.values(), name) else "Drained"


def open_intents(s: Snapshot, *targets: str) -> list[tuple[Intent, list[IntentStatus]]]:
    """Return the unfinished intents for these targets, oldest first, with their executors' statuses."""
    found = []
    for name, intent in sorted(s.intents.items()):
        words = {executor: status for (of, executor), status in sorted(s.intent_status.items()) if of == name}
        if intent.target in targets and not is_over(intent, words):
            found.append((intent, list(words.values())))
    return found


def is_over(intent: Intent, words: Mapping[str, IntentStatus]) -> bool:
    """Return whether all executors have finished (any one, if the intent names none). `words` is keyed by executor."""
    closed = {executor for executor, word in words.items() if word.state in CLOSED}
    return closed.issuperset(intent.executors) if intent.executors else bool(closed)


INTENT_HEADS = ("INTENT", "KIND", "TARGET", "BY", "STATE", "STREAMS", "WAITING FOR", "NEXT")


def intent_rows(s: Snapshot, *targets: str) -> list[tuple[str, ...]]:
    """Return one row per group of each unfinished intent."""
    rows: list[tuple[str, ...]] = []
    for intent, words in open_intents(s, *targets):
        head = (intent.intent, intent.kind, intent.target, intent.actor)
        lines = [line for word in words for line in word.groups]
        if not lines:
            rows.append((*head, words[0].state if words else "not started", "-", "-", "-"))
        for line in lines:
            then = f"{line.next} at {line.next_at}" if line.next else "-"
            rows.append(
                (*head, line.outcome or f"{line.group} {line.stage}", str(line.streams), line.waits_for or "-", then)
            )
        away = [f"node/{node}" for node in intent.executors if all(word.executor != f"node/{node}" for word in words)]
        if away and lines:
            rows.append((*head, "not started", "-", ", ".join(away), "-"))
    return rows
