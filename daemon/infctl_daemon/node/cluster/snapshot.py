"""This node's latest snapshot of the part of the store that concerns it."""

from collections.abc import Container
from dataclasses import dataclass, field

from infctl.store.records.cluster import GroupSpec, NodeLease, NodeSpec, PoolSpec, RankPart, Suspicion
from infctl.store.records.gpus import GpuRecord, Policy, is_taken
from infctl.store.records.intents import Hold
from infctl.store.records.models import WantedModels
from infctl_daemon.engine.argv import uses_gpus


@dataclass(slots=True)
class ClusterSnapshot:
    """`specs` holds the groups that this node owns, with their revisions; `holds` and `owners` cover `watched` ones.

    `nodes` are the hosts with a lease, `gpus` the other hosts' GPUs, and `parts` the rank keys by launch and host. A
    missing entry means nothing until `listed` is set, nor for a group, pool or node that is not watched (R5).
    """

    specs: dict[str, tuple[GroupSpec, int]] = field(default_factory=dict)
    pools: dict[str, PoolSpec] = field(default_factory=dict)
    suspicions: dict[tuple[str, str], dict[str, Suspicion]] = field(default_factory=dict)
    owners: dict[str, str] = field(default_factory=dict)
    holds: dict[str, Hold] = field(default_factory=dict)
    nodes: dict[str, NodeLease] = field(default_factory=dict)
    node_specs: dict[str, NodeSpec] = field(default_factory=dict)
    gpus: dict[str, list[GpuRecord]] = field(default_factory=dict)
    policy: Policy = field(default_factory=Policy)
    wanted_models: WantedModels = field(default_factory=WantedModels)
    parts: dict[str, dict[str, RankPart]] = field(default_factory=dict)
    watched: Container[str] = frozenset()
    listed: bool = False

    def find_cordon(self, spec: GroupSpec) -> str:
        """Return the address of a cordoned node or GPU of the group, or ""."""
        for node_rank, host in enumerate(spec.placement):
            if (node_spec := self.node_specs.get(host.node)) is None:
                continue
            if node_spec.cordoned:
                return f"node/{host.node}"
            for cordon in node_spec.gpu_cordons:
                if is_taken(cordon, host.gpus, spec.ranks_per_host if uses_gpus(spec, node_rank) else 0):
                    return f"gpu/{host.node}/{cordon.pci}"
        return ""

    def set_part(self, launch: str, node: str, part: RankPart | None) -> None:
        if part is not None:
            self.parts.setdefault(launch, {})[node] = part
        elif launch in self.parts:
            self.parts[launch].pop(node, None)
            if not self.parts[launch]:
                del self.parts[launch]
