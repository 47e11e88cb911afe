"""Which GPUs and group names are taken during one plan.

Invariants: a GPU is taken while any spec names it, would use it by default, or has processes on it; nothing that a plan
removes becomes free in the same plan.
"""

import copy
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from itertools import count

from infctl.domain.gpu.types import normal_pci
from infctl.domain.operations.planner.cluster import Cluster, Gpu, Group, Node
from infctl.domain.operations.planner.moves import Moves


def gpu_name(gpu: Gpu) -> str:
    """Prefer the UUID, because indexes shift when a GPU falls off the bus."""
    return gpu.uuid or str(gpu.index)


def is_held(gpu: Gpu) -> bool:
    """Check for a fault. A compute check that is due runs when a group starts, so it does not count."""
    return gpu.held and not gpu.check_due


def is_healthy(gpu: Gpu) -> bool:
    return gpu.state in ("ok", "degraded") and not is_held(gpu)


def is_usable(gpu: Gpu) -> bool:
    return is_healthy(gpu) and not gpu.occupied and not gpu.cordoned


def visible_gpus(node: Node) -> list[Gpu]:
    """Return the GPUs that the daemon's CUDA_VISIBLE_DEVICES does not hide."""
    return [gpu for gpu in node.gpus if gpu.default_rank != -1]


class Inventory:
    def __init__(self, cluster: Cluster, nodes: Mapping[str, Node]) -> None:
        self.nodes = nodes
        self.weights = cluster.weights
        self.reports_gpus = any(node.gpus for node in nodes.values())
        self.models = sorted({gpu.model for node in nodes.values() for gpu in node.gpus})
        self.has_gpu_cordons = any(gpu.cordoned for node in nodes.values() for gpu in node.gpus)
        self.moves = Moves(cluster)
        self.groups_on: dict[str, list[Group]] = defaultdict(list)
        self.users: dict[str, dict[str, set[str]]] = {}  # by node and GPU name; free GPUs are absent
        self.usable = {
            name: {gpu_name(gpu): gpu for gpu in visible_gpus(node) if is_usable(gpu)} for name, node in nodes.items()
        }
        self._aliases: dict[str, dict[str, Gpu]] = {}
        self.names = set(cluster.reserved_names)
        self.numbers: dict[str, Iterator[int]] = defaultdict(count)
        self.running: set[str] = set()  # groups with processes on a GPU of a live node
        for node in nodes.values():
            self.users[node.name] = {gpu_name(gpu): set(gpu.groups) for gpu in node.gpus if gpu.groups}
            self._aliases[node.name] = {
                alias: gpu for gpu in node.gpus for alias in (str(gpu.index), gpu.uuid.lower()) if alias
            }
            if node.alive:
                self.running.update(*self.users[node.name].values())
        self.names |= self.running
        for group in cluster.groups:
            self.add(group)

    def copy(self) -> Inventory:
        """Return an inventory in which placements can be tried."""
        trial = copy.copy(self)
        trial.groups_on = defaultdict(list, {node: list(groups) for node, groups in self.groups_on.items()})
        trial.users = copy.deepcopy(self.users)
        trial.names = set(self.names)
        trial.numbers = defaultdict(count)
        return trial

    def add(self, group: Group) -> None:
        self.names.add(group.name)
        for host in group.hosts:
            if (node := self.nodes.get(host.node)) is None:
                continue
            self.groups_on[node.name].append(group)
            gpus = self.resolve_gpus(node, host.gpus) if host.gpus else _default_gpus(node, group.default_gpus)
            for name in map(gpu_name, gpus):
                self.users[node.name].setdefault(name, set()).add(group.name)

    def count_free(self, node: str) -> int:
        return len(self.usable[node].keys() - self.users[node].keys())

    def resolve_gpus(self, node: Node, names: Sequence[str]) -> list[Gpu]:
        """Resolve indexes, addresses, UUIDs and their prefixes.

        Nodes report neither MIG instances nor GPUs that NVML does not see, so those names are taken on trust.
        """
        gpus: list[Gpu] = []
        for name in names:
            alias = name.strip().lower()
            if not node.gpus or alias.startswith("mig-"):
                gpus.append(Gpu(-1, name))
            elif gpu := self._aliases[node.name].get(alias):
                gpus.append(gpu)
            elif alias.startswith("gpu-"):
                gpus += [gpu for gpu in node.gpus if gpu.uuid.lower().startswith(alias)]
            elif pci := normal_pci(alias):
                gpus += [gpu for gpu in node.gpus if normal_pci(gpu.pci) == pci]
        return gpus

    def new_name(self, prefix: str) -> str:
        """Return `prefix` with the lowest number that is free."""
        return next(name for n in self.numbers[prefix] if (name := f"{prefix}-{n}") not in self.names)


def _default_gpus(node: Node, ranks: int) -> list[Gpu]:
    if not node.gpus:
        return [Gpu(index) for index in range(ranks)]
    return [gpu for gpu in node.gpus if 0 <= (gpu.index if gpu.default_rank is None else gpu.default_rank) < ranks]
