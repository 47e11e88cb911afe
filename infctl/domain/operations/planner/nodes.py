"""Decides which nodes are lost.

Invariants: a node is lost only after it was seen without a lease for `LOST_AFTER` seconds on end; while many nodes are
missing at once, their groups may still serve behind a partition, so they are replaced but not fenced or removed.
"""

from dataclasses import dataclass
from math import ceil

from infctl.domain.operations.planner.cluster import Cluster, Node
from infctl.domain.operations.planner.timers import Timers

LOST_AFTER = 60.0  # longer than a daemon's restart, and than gateways keep a silent endpoint without a lease (ADR 4)
PARTITION_SECONDS = 3600.0  # then many missing nodes are lost like any other; a stream on them has finished by then
# A partition that heals soon should waste few loads, and these should not all read the model store at once.
WAVE_SECONDS = 30.0
MAX_WAVES = 20  # so that the last replacement in a large cluster starts within ten minutes


@dataclass(frozen=True, slots=True)
class Nodes:
    """`missing` nodes have replicas but no lease; some of them are `lost`. `blocked` says why the others are not.

    The groups of `overdue` nodes get replacements, even while those nodes are not lost.
    """

    by_name: dict[str, Node]
    missing: frozenset[str]
    lost: frozenset[str]
    overdue: frozenset[str]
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
    absent_for = {name: timers.age("absent", name) for name in missing & unfenced}
    vanished = {name for name, age in absent_for.items() if age < PARTITION_SECONDS and not by_name[name].cordoned}
    total = len(vanished) + sum(node.alive for node in cluster.nodes)
    blocked = ""
    if len(vanished) > max(1, total / 3):
        blocked = (
            f"{len(vanished)} of {total} nodes are missing at once, so their groups are replaced slowly and not "
            "removed, and rollouts wait for up to an hour; check the network, or run `infctl cordon node/NAME` for "
            "those that are gone"
        )
    candidates = missing - vanished if blocked else missing
    lost = frozenset(name for name in candidates if timers.age("missing", name) >= LOST_AFTER)
    return Nodes(by_name, frozenset(missing), lost, _find_overdue(absent_for), blocked)


def _find_overdue(absent_for: dict[str, float]) -> frozenset[str]:
    """Return the nodes whose wave of replacements has begun. Those that left first come first."""
    names = sorted(absent_for, key=lambda name: (-absent_for[name], name))
    wave_size = ceil(len(names) / MAX_WAVES)
    return frozenset(
        name for index, name in enumerate(names) if absent_for[name] >= LOST_AFTER + index // wave_size * WAVE_SECONDS
    )
