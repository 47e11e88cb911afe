"""This node's latest snapshot of the part of the store that concerns it."""

from collections.abc import Container
from dataclasses import dataclass, field

from infctl.store.records.cluster import GroupSpec, NodeLease, PoolSpec, RankPart, Suspicion
from infctl.store.records.gpus import GpuRecord, Policy
from infctl.store.records.intents import Hold
from infctl.store.records.models import WantedModels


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
    cordons: set[str] = field(default_factory=set)
    gpus: dict[str, list[GpuRecord]] = field(default_factory=dict)
    policy: Policy = field(default_factory=Policy)
    wanted_models: WantedModels = field(default_factory=WantedModels)
    parts: dict[str, dict[str, RankPart]] = field(default_factory=dict)
    watched: Container[str] = frozenset()
    listed: bool = False

    def set_part(self, launch: str, node: str, part: RankPart | None) -> None:
        if part is not None:
            self.parts.setdefault(launch, {})[node] = part
        elif launch in self.parts:
            self.parts[launch].pop(node, None)
            if not self.parts[launch]:
                del self.parts[launch]
