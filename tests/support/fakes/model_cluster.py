"""A cluster without processes, for the planner: it applies actions, plays the daemons, and checks every step.

Its daemons enforce neither `minReady` nor the disruption budget, so that only the planner keeps them.
"""

from collections import Counter
from collections.abc import Callable, Iterable
from dataclasses import dataclass, replace
from typing import Any

from infctl.domain.operations.planner.actions import Action, Create, Drain, Fence, Remove, Update
from infctl.domain.operations.planner.cluster import Cluster, DrainedBy, Gpu, Group, Load, Node, Pool, Weights
from infctl.domain.operations.planner.inventory import is_held
from infctl.domain.operations.planner.plan import Plan, plan
from infctl.domain.operations.planner.spec import (
    Autoscale,
    Placement,
    PoolSpec,
    PoolStatus,
    RoleSpec,
    RolloutControl,
    RolloutPolicy,
)
from infctl.domain.operations.planner.timers import Memory

TICK = 5.0


@dataclass(frozen=True)
class Template:
    ranks: int = 1
    port: int = 0
    max_running: int = 8
    restart: object = None
    drain: object = None
    standby: bool = False
    image: object = None
    model_path: str = "/model"


def role(
    replicas: int, ranks: int = 1, spares: int = 0, autoscale: Autoscale | None = None, **placement: Any
) -> RoleSpec:
    return RoleSpec(replicas, Template(ranks), spares, Placement(**placement), autoscale)


def node(name: str, gpus: int = 2, model: str = "", gib: int = 80, **labels: str) -> Node:
    return Node(
        name,
        labels=labels,
        gpus=[Gpu(n, f"GPU-{name}-{n}", model=model, memory_total=gib * 2**30) for n in range(gpus)],
    )


class ModelCluster:
    """Groups load for `load_ticks` and drain for one.

    They exit at the end of each load on `bad_hosts`, or if their template hash starts with "broken".
    """

    def __init__(self, *nodes: Node) -> None:
        self.nodes = {node.name: node for node in nodes}
        self.groups: dict[str, Group] = {}
        self.pools: dict[str, Pool] = {}
        self.weights: dict[tuple[str, str, str], Weights] = {}
        self.memory = Memory()
        self.now = 0.0
        self.load_ticks = 1
        self.bad_hosts: set[str] = set()
        self.load: Callable[[Group], Load] = lambda group: Load()
        self.log: list[Action] = []
        self.blocked = ""
        self.fewest_ready = self.most_groups = 0
        self._age: Counter[str] = Counter()

    def apply(
        self, template_hash: str, roles: RoleSpec | dict[str, RoleSpec], name: str = "chat", **settings: Any
    ) -> None:
        """Write a pool's spec, and start `log`, `fewest_ready` and `most_groups` again."""
        own = {key: settings.pop(key) for key in ("min_ready", "disruptions") if key in settings}
        roles = roles if isinstance(roles, dict) else {"unified": roles}
        spec = PoolSpec(name, roles=roles, rollout=RolloutPolicy(**settings), **own)
        before = self.pools.get(name, Pool(spec, template_hash, queued=0))
        self.pools[name] = replace(before, spec=spec, template_hash=template_hash)
        self.log = []
        self.fewest_ready = len(self.ready())
        self.most_groups = len(self.groups)

    def control(self, name: str = "chat", **changes: Any) -> RolloutControl:
        self.pools[name] = replace(self.pools[name], control=replace(self.pools[name].control, **changes))
        return self.pools[name].control

    def set_node(self, name: str, **changes: Any) -> None:
        self.nodes[name] = replace(self.nodes[name], **changes)
        self._withdraw()

    def set_gpu(self, name: str, index: int, **changes: Any) -> None:
        self.set_node(name, gpus=[replace(g, **changes) if g.index == index else g for g in self.nodes[name].gpus])

    def set_group(self, name: str, **changes: Any) -> None:
        self.groups[name] = replace(self.groups[name], **changes)

    def drain_node(self, name: str, drained: bool = True) -> None:
        self.set_node(name, cordoned=drained, drained=drained)
        for group in self.on(name):
            if drained and not group.drained_by:
                self.set_group(group.name, drained_by=DrainedBy.NODE)
            elif not drained and group.drained_by is DrainedBy.NODE:
                self.set_group(group.name, drained_by=DrainedBy.NOBODY, stopped=False)

    @property
    def status(self) -> PoolStatus:
        status = self.pools["chat"].status
        assert status is not None
        return status

    def on(self, name: str) -> list[Group]:
        return [group for group in self.groups.values() if any(host.node == name for host in group.hosts)]

    def ready(self) -> list[Group]:
        return [group for group in self.groups.values() if group.ready]

    def versions(self) -> dict[str, int]:
        return dict(Counter(group.template_hash for group in self.groups.values()))

    def did(self, *kinds: type) -> list[str]:
        return [action.group for action in self.log if isinstance(action, kinds)]

    def plan(self) -> Plan:
        groups = [replace(group, load=self.load(group)) if group.ready else group for group in self.groups.values()]
        cluster = Cluster(list(self.nodes.values()), groups, list(self.pools.values()), weights=self.weights)
        result = plan(cluster, self.memory, self.now, f"t{self.now:g}")
        self.memory = result.memory
        self.blocked = result.blocked
        return result

    def store(self, result: Plan) -> None:
        for name, status in result.statuses.items():
            self.pools[name] = replace(self.pools[name], status=status)

    def run(self, seconds: float = 600.0) -> ModelCluster:
        for _ in range(int(seconds / TICK)):
            result = self.plan()
            self.store(result)
            self.execute(result.actions)
            self.tick()
        return self

    def execute(self, actions: Iterable[Action]) -> None:
        for action in actions:
            self.log.append(action)
            match action:
                case Create():
                    self._create(action)
                case Update(name, template):
                    self.set_group(name, settings=(template.restart, template.drain, template.standby))
                case Drain(name):
                    self._drain(self.groups[name], action.below_min)
                case Fence(name):
                    assert not self.nodes[self.groups[name].hosts[0].node].alive
                    self.set_group(name, fenced=True)
                case Remove(name):
                    group = self.groups.pop(name)
                    assert group.template_hash, "a hand-written group was removed"
                    assert group.stopped or (action.fence and not self.nodes[group.hosts[0].node].alive)
            self.most_groups = max(self.most_groups, len(self.groups))

    def _create(self, action: Create) -> None:
        assert action.group not in self.groups, "a group was written twice"
        assert len({host.node for host in action.hosts}) == len(action.hosts)
        assert sum(len(host.gpus) for host in action.hosts) in (0, action.template.ranks), "not all ranks have a GPU"
        for host in action.hosts:
            host_node = self.nodes[host.node]
            assert host_node.alive
            assert not host_node.cordoned
            hosts = [other for group in self.on(host.node) for other in group.hosts if other.node == host.node]
            taken = {gpu for other in hosts for gpu in other.gpus}
            taken |= {gpu.uuid for gpu in host_node.gpus if gpu.groups or (gpu.held and not gpu.check_due)}
            assert not taken & set(host.gpus), "a GPU was given out twice, or is held"
        settings = (action.template.restart, action.template.drain, action.template.standby)
        self.groups[action.group] = Group(
            action.group, action.pool, action.hosts, action.role, action.template_hash,
            port=action.template.port, settings=settings, max_running=action.template.max_running,
        )  # fmt: skip
        self._age[action.group] = 0

    def _drain(self, group: Group, below_min: bool) -> None:
        assert group.template_hash, "a hand-written group was drained"
        assert not group.drained_by, "a group was drained twice"
        if group.ready and (pool := self.pools.get(group.pool)):
            peers = [peer for peer in self.ready() if peer.pool == group.pool and peer.role == group.role]
            assert below_min or len(peers) > pool.spec.min_ready, "the daemon would refuse this drain"
        self.set_group(group.name, drained_by=DrainedBy.CONTROLLER, ready=False)
        self.fewest_ready = min(self.fewest_ready, len(self.ready()))

    def tick(self) -> None:
        """Let the daemons work for `TICK` seconds."""
        self.now += TICK
        for group in list(self.groups.values()):
            if self.nodes[group.hosts[0].node].alive:
                self._advance(group)
        for node in self.nodes.values():
            if node.alive:  # a lost node's report stays as it was
                running = [group for group in self.on(node.name) if group.phase in ("loading", "ready")]
                users = {gpu: [g.name] for g in running for h in g.hosts if h.node == node.name for gpu in h.gpus}
                if users == {gpu.uuid: gpu.groups for gpu in node.gpus if gpu.groups}:
                    continue
                gpus = [replace(gpu, groups=users.get(gpu.uuid, [])) for gpu in node.gpus]
                self.nodes[node.name] = replace(node, gpus=gpus)

    def _advance(self, group: Group) -> None:
        name = group.name
        self._age[name] += 1
        if group.drained_by:
            self.set_group(name, ready=False, phase="idle", stopped=True)
        elif group.phase == "failed" or not self._can_run(group):
            return
        elif group.phase == "idle":
            if not any(self.nodes[host.node].cordoned for host in group.hosts):
                self.set_group(name, phase="loading")
                self._age[name] = 0
        elif group.ready or self._age[name] < self.load_ticks:
            return
        elif group.template_hash.startswith("broken") or self.bad_hosts & set(group.nodes):
            self._age[name] = 0
            phase = "failed" if group.restarts >= 5 else "loading"
            self.set_group(name, phase=phase, restarts=group.restarts + 1, message="exited with code 1")
        else:
            self.set_group(name, phase="ready", ready=True, fenced=False)

    def _can_run(self, group: Group) -> bool:
        nodes = [(self.nodes[host.node], host.gpus) for host in group.hosts]
        return all(
            host_node.alive and not any((is_held(gpu) or gpu.occupied) and gpu.uuid in gpus for gpu in host_node.gpus)
            for host_node, gpus in nodes
        )

    def _withdraw(self) -> None:
        for group in self.ready():
            if not self._can_run(group):
                self.set_group(group.name, ready=False)
