"""Decides which nodes are lost.

Invariants: a node is lost only after it was seen without a lease for `LOST_AFTER` seconds on end; while many nodes are
missing at once, only those that an operator has cordoned become lost.
"""

from __future__ import annotations

from dataclasses import dataclass

from infctl.domain.operations.planner.cluster import Cluster, Node
from infctl.domain.operations.planner.timers import Timers

LOST_AFTER = 60.0  # longer than a daemon's restart, and than gateways route to an endpoint without a lease (ADR 4)


@dataclass(frozen=True, slots=True)
class Nodes:
    """`missing` nodes have replicas but no lease; some of them are `lost`. `blocked` says why the others are not."""

    by_name: dict[str, Node]
    missing: frozenset[str]
    lost: frozenset[str]
    blocked: str


def assess_nodes(cluster: Cluster, timers: Timers) -> Nodes:
    by_name = {node.name: node for node in cluster.nodes}
    replicas = [group for group in cluster.groups if group.template_hash]
    for name in {host.node for group in replicas for host in group.hosts} - by_name.keys():
        by_name[name] = Node(name, alive=False)
    missing = {host.node for group in replicas for host in group.hosts if not by_name[host.node].alive}
    # owners whose groups are all fenced were given up earlier, so they did not vanish with the others
    open_groups = (
        group for group in replicas if not group.stopped and not (group.fenced and group.hosts[0].node in missing)
    )
    unfenced = {host.node for group in open_groups for host in group.hosts}
    vanished = {name for name in missing & unfenced if not by_name[name].cordoned}
    total = len(vanished) + sum(node.alive for node in cluster.nodes)
    blocked = ""
    if len(vanished) > max(1, total / 3):
        blocked = (
            f"{len(vanished)} of {total} nodes are missing at once, so their groups are not replaced and rollouts "
            "wait; check the network, or run `infctl cordon node/NAME` for those that are gone"
        )
    candidates = missing - vanished if blocked else missing
    lost = frozenset(name for name in candidates if timers.age("missing", name) >= LOST_AFTER)
    return Nodes(by_name, frozenset(missing), lost, blocked)
