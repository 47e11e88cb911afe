"""The per-host state of multi-host groups."""

from __future__ import annotations

from dataclasses import dataclass

from infctl.store.records import GroupSpec, Host, RankPart
from infctl.view.state.snapshot import Snapshot

ABSENT = "absent"
UNREACHABLE = "unreachable"


@dataclass(frozen=True, slots=True)
class HostPart:
    """One host of a group. `part` is its rank key, which expires with the node's lease; `heard`: the lease is alive."""

    node: str
    node_rank: int
    gpus: tuple[str, ...]
    wanted: int
    heard: bool
    part: RankPart | None

    @property
    def state(self) -> str:
        if self.part is not None:
            return self.part.state
        return ABSENT if self.heard else UNREACHABLE

    @property
    def loaded(self) -> bool:
        return self.part is not None and self.part.state == "loaded"


def running_spec(s: Snapshot, group: str) -> GroupSpec | None:
    """Return the spec of the registered launch; later changes apply only to the next launch."""
    generation = s.generations.get(group)
    plan = s.plans.get(generation.launch) if generation else None
    return plan.spec if plan else s.groups.get(group)


def host_parts(s: Snapshot, group: str) -> list[HostPart]:
    """Return the hosts of the registered launch by node rank; empty for a single-host group."""
    spec = running_spec(s, group)
    generation = s.generations.get(group)
    if spec is None or len(spec.placement) == 1:
        return []
    known = s.parts.get(generation.launch, {}) if generation else {}
    return [_part(s, spec, rank, host, known.get(host.node)) for rank, host in enumerate(spec.placement)]


def _part(s: Snapshot, spec: GroupSpec, rank: int, host: Host, part: RankPart | None) -> HostPart:
    return HostPart(host.node, rank, tuple(host.gpus), spec.ranks_per_host, host.node in s.node_leases, part)


def guests(s: Snapshot, node: str) -> list[tuple[str, HostPart]]:
    """Return (group, member) for the members on this node of groups that other nodes own."""
    names = sorted({*s.groups, *s.generations})
    found = [(name, part) for name in names for part in host_parts(s, name) if part.node == node]
    return [(name, part) for name, part in found if part.node_rank]
