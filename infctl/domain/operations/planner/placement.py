"""Chooses hosts and GPUs for the groups of one role.

A group gets all its ranks or is not placed. Groups are spread over the values of `spread_by`, then over nodes; among
equals the fullest node wins, which keeps whole nodes free for large groups.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Sequence, Set
from heapq import heapify, heappop, heappush

from infctl.domain.operations.planner.cluster import Gpu, Group, Host, Node
from infctl.domain.operations.planner.inventory import Inventory, gpu_name, is_healthy, visible_gpus
from infctl.domain.operations.planner.spec import RoleSpec

MAX_PER_NODE = 64  # groups of one role, unless `max_per_node` says otherwise
MAX_REASONS = 20
PORT_STEP = 300  # a group's ports lie within this range of its base port
_NOBODY: frozenset[str] = frozenset()


def matches(node: Node, spec: RoleSpec) -> bool:
    return spec.placement.selector.items() <= node.labels.items()


class Placer:
    """Places groups of `spec`. Where a method takes `gone`, it assumes that those groups have been removed."""

    def __init__(self, inventory: Inventory, pool: str, role: str, template_hash: str, spec: RoleSpec) -> None:
        self._inventory = inventory
        self._pool, self._role, self._hash, self._spec = pool, role, template_hash, spec
        self._hosts = spec.placement.hosts
        self._gpus = spec.template.ranks // self._hosts if spec.placement.use_gpus else 0

    def place(self, count: int, peers: Iterable[Group]) -> Iterator[Group]:
        """Add up to `count` groups to the inventory, away from `peers`."""
        if count <= 0:
            return
        nodes, label = self._inventory.nodes, self._spec.placement.spread_by
        on_node = Counter(host.node for group in peers for host in group.hosts)
        in_zone: Counter[str] = Counter()
        for name, groups in on_node.items():
            in_zone[nodes[name].labels.get(label, "")] += groups
        zones: dict[str, list[tuple[int, int, str]]] = defaultdict(list)

        def offer(node: Node) -> None:
            if slots := self._slots(node):
                # a group with several hosts needs that many nodes with room, so it takes the emptiest ones
                fit = len(self._free(node)) if self._hosts == 1 else -slots
                heappush(zones[node.labels.get(label, "")], (on_node[node.name], fit, node.name))

        for node in nodes.values():
            offer(node)
        order = [(in_zone[zone], heap[0], zone) for zone, heap in zones.items()]
        heapify(order)
        for _ in range(count):
            # stay in one zone if any is large enough
            tried = []
            while order and len(zones[order[0][2]]) < self._hosts:
                tried.append(heappop(order)[2])
            if order:
                tried.insert(0, heappop(order)[2])
            chosen: list[Node] = []
            for zone in tried:
                while zones[zone] and len(chosen) < self._hosts:
                    chosen.append(nodes[heappop(zones[zone])[2]])
                    in_zone[zone] += 1
            if len(chosen) < self._hosts:
                return
            yield self._add(chosen)
            for node in chosen:
                on_node[node.name] += 1
                offer(node)
            for zone in tried:
                if zones[zone]:
                    heappush(order, (in_zone[zone], zones[zone][0], zone))

    def capacity(self, gone: Set[str] = _NOBODY) -> int:
        """Count how many more groups would fit."""
        return self._whole_groups(Counter(self._slots(node, gone) for node in self._inventory.nodes.values()))

    def make_room(self, candidates: Sequence[Group], gone: Set[str]) -> Iterator[list[Group]]:
        """Yield sets of `candidates` whose removal lets more groups fit, each assuming that the earlier ones go."""
        nodes, gone = self._inventory.nodes, set(gone)
        slots = {name: self._slots(node, gone) for name, node in nodes.items()}
        histogram = Counter(slots.values())
        capacity = self._whole_groups(histogram)
        tried: dict[str, list[Group]] = defaultdict(list)
        useful: dict[str, Group] = {}
        for group in candidates:
            gone.add(group.name)
            for host in group.hosts:
                tried[host.node].append(group)
                if (now := self._slots(nodes[host.node], gone)) > slots[host.node]:
                    histogram.update({slots[host.node]: -1, now: 1})
                    slots[host.node] = now
                    useful.update((one.name, one) for one in tried.pop(host.node))
            if (now := self._whole_groups(histogram)) > capacity:
                yield list(useful.values())
                capacity, useful = now, {}

    def reasons(self) -> dict[str, str]:
        """Say for each node why one more group does not fit, up to `MAX_REASONS` nodes, the likeliest ones first."""
        nodes = sorted(
            self._inventory.nodes.values(),
            key=lambda node: (not matches(node, self._spec), not node.alive, node.cordoned, not node.gpus, node.name),
        )
        return {node.name: self._reason(node) for node in nodes[:MAX_REASONS]}

    def _add(self, nodes: Sequence[Node]) -> Group:
        prefix = self._pool if self._role == "unified" else f"{self._pool}-{self._role}"
        hosts = tuple(Host(node.name, self._pick(self._free(node))) for node in nodes)
        name = self._inventory.new_name(prefix)
        group = Group(name, self._pool, hosts, self._role, self._hash, port=self._spec.template.port)
        self._inventory.add(group)
        return group

    def _pick(self, free: Sequence[Gpu]) -> tuple[str, ...]:
        """Prefer an aligned block such as GPUs 4 to 7, which usually shares a PCIe switch or NVLink bridges."""
        n = self._gpus
        blocks = (free[i : i + n] for i in range(len(free) - n + 1) if n and free[i].index % n == 0)
        block = next((one for one in blocks if one[-1].index - one[0].index == n - 1), free[:n])
        return tuple(gpu_name(gpu) for gpu in block)

    def _allowed(self, node: Node) -> Sequence[Gpu]:
        if (names := self._spec.placement.gpus) and (node.gpus or not self._inventory.reports_gpus):
            return list({gpu_name(gpu): gpu for gpu in self._inventory.named(node, names)}.values())
        return visible_gpus(node)

    def _free(self, node: Node, gone: Set[str] = _NOBODY) -> list[Gpu]:
        users, usable = self._inventory.users[node.name], self._inventory.usable[node.name]
        if self._spec.placement.gpus:
            usable = {gpu_name(gpu): gpu for gpu in self._allowed(node) if is_healthy(gpu)}
        return [gpu for name, gpu in usable.items() if name not in users or users[name] <= gone]

    def _slots(self, node: Node, gone: Set[str] = _NOBODY) -> int:
        """Count how many more groups could have ranks on this node."""
        if not node.alive or node.cordoned or node.drained or not matches(node, self._spec):
            return 0
        slots = len(self._free(node, gone)) // self._gpus if self._gpus else MAX_PER_NODE
        if slots and self._spec.template.port:
            slots = 0 if self._port_user(node, gone) else 1
        return slots and max(0, min(slots, self._under_limit(node, gone)))

    def _under_limit(self, node: Node, gone: Set[str] = _NOBODY) -> int:
        here = self._inventory.groups_on[node.name]
        peers = sum(g.pool == self._pool and g.role == self._role and g.name not in gone for g in here)
        return (self._spec.placement.max_per_node or MAX_PER_NODE) - peers

    def _port_user(self, node: Node, gone: Set[str] = _NOBODY) -> str:
        port, here = self._spec.template.port, self._inventory.groups_on[node.name]
        return next((g.name for g in here if g.port and abs(g.port - port) < PORT_STEP and g.name not in gone), "")

    def _whole_groups(self, nodes_by_slots: Counter[int]) -> int:
        """Count the groups that these slots make, given that a group's hosts all differ."""
        groups = sum(slots * nodes for slots, nodes in nodes_by_slots.items()) // self._hosts
        while (fit := sum(min(slots, groups) * n for slots, n in nodes_by_slots.items()) // self._hosts) < groups:
            groups = fit
        return groups

    def _reason(self, node: Node) -> str:
        if not matches(node, self._spec):
            wanted = self._spec.placement.selector.items() - node.labels.items()
            return "lacks the label " + ", ".join(f"{key}={value}" for key, value in sorted(wanted))
        if not node.alive:
            return "its daemon is down"
        if node.drained or node.cordoned:
            return "drained" if node.drained else "cordoned"
        if self._slots(node):
            return f"has room, but a group needs {self._hosts} such nodes"
        allowed, free = self._allowed(node), len(self._free(node))
        if free >= self._gpus:
            if self._under_limit(node) <= 0:
                return f"has reached maxPerNode ({self._spec.placement.max_per_node or MAX_PER_NODE})"
            return f"port {self._spec.template.port} is in use by group/{self._port_user(node)}"
        if not node.gpus and not allowed:
            return "reports no GPUs; for groups that need none, set placement.useGpus to false"
        unhealthy = sum(not is_healthy(gpu) for gpu in allowed)
        others = {
            "in use": len(allowed) - free - unhealthy,
            "held or unhealthy": unhealthy,
            "not allowed": len(node.gpus) - len(allowed),
        }
        details = "".join(f", {number} {what}" for what, number in others.items() if number > 0)
        return f"needs {self._gpus} GPU{'s' * (self._gpus > 1)}: {free} free{details}"
