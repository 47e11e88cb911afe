"""The phase of nodes and the groups on them, as all views show them."""

from collections.abc import Iterable

from infctl.view.state.groups import AT_REST, group_phase
from infctl.view.state.snapshot import Snapshot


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
