"""The per-host state of multi-host groups."""

from dataclasses import dataclass

from infctl.store.records.cluster import GroupSpec, Host, RankPart
from infctl.view.state.snapshot import Snapshot

ABSENT = "absent"
UNREACHABLE = "unreachable"


@dataclass(frozen=True, slots=True)
class HostPart:
    """One host of a group. `part` is its rank key, which expires with the node's lease."""

    node: str
    node_rank: int
    gpus: tuple[str, ...]
    wanted: int
    is_node_live: bool
    part: RankPart | None

    @property
    def state(self) -> str:
        if self.part is not None:
            return self.part.state
        return ABSENT if self.is_node_live else UNREACHABLE

    @property
    def loaded(self) -> bool:
        return self.part is not None and self.part.state == "loaded"


def running_spec(snapshot: Snapshot, group: str) -> GroupSpec | None:
    """Return the spec of the registered launch; later changes apply only to the next launch."""
    generation = snapshot.generations.get(group)
    plan = snapshot.plans.get(generation.launch) if generation else None
    return plan.spec if plan else snapshot.groups.get(group)


def host_parts(snapshot: Snapshot, group: str) -> list[HostPart]:
    """Return the hosts of the registered launch by node rank; empty for a single-host group."""
    spec = running_spec(snapshot, group)
    generation = snapshot.generations.get(group)
    if spec is None or len(spec.placement) == 1:
        return []
    parts = snapshot.parts.get(generation.launch, {}) if generation else {}
    return [_host_part(snapshot, spec, rank, host, parts.get(host.node)) for rank, host in enumerate(spec.placement)]


def _host_part(snapshot: Snapshot, spec: GroupSpec, rank: int, host: Host, part: RankPart | None) -> HostPart:
    return HostPart(host.node, rank, tuple(host.gpus), spec.ranks_per_host, host.node in snapshot.node_leases, part)


def guests(snapshot: Snapshot, node: str) -> list[tuple[str, HostPart]]:
    """Return (group, member) for the members on this node of groups that other nodes own."""
    names = sorted({*snapshot.groups, *snapshot.generations})
    members = [(name, part) for name in names for part in host_parts(snapshot, name) if part.node == node]
    return [(name, part) for name, part in members if part.node_rank]
