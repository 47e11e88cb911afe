"""Which replica has which GPUs, in a form that a search can change cheaply. A change returns a new layout."""

from collections.abc import Container, Iterable, Iterator, Mapping, Sequence, Set
from dataclasses import dataclass, field
from functools import cached_property

from infctl.domain.operations.planner.placement import Placer, ports_overlap
from infctl.domain.operations.planner.spec import Host

MAX_OPTIONS = 16  # on one node


@dataclass(slots=True)
class Budget:
    """The work that a search may still do. One unit is about one look at a node."""

    left: float


@dataclass(eq=False, kw_only=True)
class RoleRules:
    """Where the replicas of one role may run, and how many of them may be down."""

    pool: str
    role: str
    placer: Placer
    movable: Set[str]  # the groups of all roles that are in the layout
    unavailable: int
    max_unavailable: int  # with `minReady` taken into account
    _room: dict[str, tuple[int, Mapping[str, Sequence[str]]]] = field(default_factory=dict)

    def room_on(self, node: str) -> tuple[int, Mapping[str, Sequence[str]]]:
        if node not in self._room:
            self._room[node] = self.placer.room_on(node, self.movable)
        return self._room[node]


@dataclass(frozen=True, slots=True, eq=False)
class Replica:
    """A group that may move, or without a name one that has no place yet."""

    rules: RoleRules
    name: str = ""
    ready: bool = False

    @property
    def size(self) -> int:
        return self.rules.placer.gpus_per_group


@dataclass(frozen=True, slots=True)
class Option:
    """GPUs of one model that a replica could have once the `displaced` ones have left."""

    host: Host
    model: str
    displaced: tuple[Replica, ...]


@dataclass(frozen=True)
class NodeUse:
    """The number of a node's free GPUs, and its replicas, each with all its hosts."""

    name: str
    models: Set[str]
    free: int
    replicas: Mapping[Replica, Sequence[Host]]

    @cached_property
    def users(self) -> dict[str, Replica]:
        hosts = ((replica, host) for replica, hosts in self.replicas.items() for host in hosts)
        return {gpu: replica for replica, host in hosts if host.node == self.name for gpu in host.gpus}

    @cached_property
    def signature(self) -> str:
        """Equal for nodes of which a search needs to try only one."""
        roles = sorted(f"{replica.rules.pool}/{replica.rules.role}" for replica in self.replicas)
        return " ".join([str(self.free), *sorted(self.models), *roles])


@dataclass(frozen=True, slots=True)
class Layout:
    nodes: Mapping[str, NodeUse]
    budget: Budget

    def add(self, replica: Replica, hosts: Sequence[Host]) -> Layout:
        nodes = self._copy_nodes()
        for host in hosts:
            use = nodes[host.node]
            replicas = {**use.replicas, replica: hosts}
            nodes[host.node] = NodeUse(use.name, use.models, use.free - len(host.gpus), replicas)
        return Layout(nodes, self.budget)

    def remove(self, replica: Replica, hosts: Sequence[Host]) -> Layout:
        nodes = self._copy_nodes()
        for host in hosts:
            use = nodes[host.node]
            replicas = dict(use.replicas)
            del replicas[replica]
            nodes[host.node] = NodeUse(use.name, use.models, use.free + len(host.gpus), replicas)
        return Layout(nodes, self.budget)

    def _copy_nodes(self) -> dict[str, NodeUse]:
        self.budget.left -= 0.5 + len(self.nodes) / 500
        return dict(self.nodes)

    def emptiest_first(self) -> list[NodeUse]:
        self.budget.left -= len(self.nodes) / 20
        return sorted(self.nodes.values(), key=lambda use: -use.free)

    def options(self, replica: Replica, node: str, fixed: Container[Replica]) -> Iterator[Option]:
        """Yield the ways to give the replica one host on this node, without displacing any of `fixed`."""
        limit, gpus_by_model = replica.rules.room_on(node)
        if not limit:
            return
        use = self.nodes[node]
        needed = replica.rules.placer.gpus_per_host
        for model, gpus in gpus_by_model.items():
            self.budget.left -= 1
            free = [gpu for gpu in gpus if gpu not in use.users]
            held: dict[Replica, list[str]] = {}
            for gpu in gpus:
                if (user := use.users.get(gpu)) and user not in fixed:
                    held.setdefault(user, []).append(gpu)
            sizes = sorted(((user, len(names)) for user, names in held.items()), key=lambda pair: -pair[1])
            for _, displaced in zip(range(MAX_OPTIONS), _find_subsets(sizes, needed - len(free)), strict=False):
                self.budget.left -= 1
                if _may_join(replica, use.replicas.keys() - displaced, limit):
                    chosen = [*(gpu for user in displaced for gpu in held[user]), *free][:needed]
                    yield Option(Host(node, tuple(gpu for gpu in gpus if gpu in chosen)), model, displaced)

    def free_options(self, replica: Replica, node: str) -> Iterator[Option]:
        return self.options(replica, node, fixed=self.nodes[node].replicas)


def _may_join(replica: Replica, neighbors: Iterable[Replica], limit: int) -> bool:
    roles = [neighbor.rules for neighbor in neighbors]
    port = replica.rules.placer.port
    if port and any(ports_overlap(port, rules.placer.port) for rules in roles):
        return False
    return roles.count(replica.rules) < limit


def _find_subsets(sizes: Sequence[tuple[Replica, int]], needed: int) -> Iterator[tuple[Replica, ...]]:
    """Yield the sets of replicas that hold `needed` GPUs with no replica to spare. `sizes` has the largest first."""
    if needed <= 0:
        yield ()
        return
    gpus_left = sum(size for _, size in sizes)
    tried = set()
    for index, (replica, size) in enumerate(sizes):
        if gpus_left < needed:
            return
        gpus_left -= size
        if replica.rules not in tried:
            tried.add(replica.rules)
            for rest in _find_subsets(sizes[index + 1 :], needed - size):
                yield (replica, *rest)
