"""Chooses hosts and GPUs for the groups of one role.

A group gets all its ranks, on GPUs of one model, or is not placed. Nodes on which the pool has failed come last. Groups
are spread over the values of `spread_by`, then over nodes; among equals one that has the weights wins, and then the
fullest, which keeps whole nodes free for large groups.
"""

import re
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Sequence, Set
from functools import lru_cache
from heapq import heapify, heappop, heappush
from itertools import islice

from infctl.domain.operations.planner.cluster import Gpu, Group, Node, Weights
from infctl.domain.operations.planner.inventory import Inventory, gpu_name, is_healthy, is_usable, visible_gpus
from infctl.domain.operations.planner.spec import Host, HostFailure, Placement, PoolStatus, RoleSpec

MAX_PER_NODE = 64  # groups of one role, unless `max_per_node` says otherwise
MAX_REASONS = 20
PORT_STEP = 300  # a group's ports lie within this range of its base port
_NOBODY: frozenset[str] = frozenset()


def matches(node: Node, spec: RoleSpec) -> bool:
    return spec.placement.selector.items() <= node.labels.items()


def ports_overlap(port: int, other_port: int) -> bool:
    return bool(port and other_port) and abs(port - other_port) < PORT_STEP


def is_wanted(gpu: Gpu, placement: Placement) -> bool:
    """Check the GPU's model and size. Those of one that NVML does not report, such as a MIG instance, are trusted."""
    if gpu.index < 0:
        return True
    return gpu.memory_total >= placement.min_gpu_memory and _split_model_name(placement.gpu_model) <= _split_model_name(
        gpu.model
    )


@lru_cache(maxsize=256)
def _split_model_name(model: str) -> frozenset[str]:
    """Split a name, so that "A100" matches "NVIDIA A100-SXM4-80GB" and "A10" does not."""
    return frozenset(re.findall(r"\w+", model.casefold()))


def _find_backing_off(failures: Sequence[HostFailure], template_hash: str) -> dict[str, str]:
    """Return the nodes on which this template has lately failed, each with the reason."""
    failures = [failure for failure in failures if failure.template_hash == template_hash]
    counts = Counter(node for failure in failures for node in failure.nodes)
    reasons = {}
    for failure in failures:
        if not failure.backing_off:
            continue
        # One bad host fails a whole group. Leaving out the likeliest finds it, but clients must not pay for the tries.
        likeliest = min(failure.nodes, key=lambda node: (-counts[node], node))
        blamed = failure.nodes if failure.while_serving else [likeliest]
        for node in blamed:
            reasons[node] = failure.why
    return reasons


def _is_looking_for_a_host(status: PoolStatus, template_hash: str) -> bool:
    """Check whether back-offs exclude hosts. Otherwise they only put them last, since demand would go unserved.

    A template that has never served must run out of hosts to fail. A failed group that is still there is retried by its
    daemon, and must not be replaced on the same host.
    """
    has_failed_group = any(failure.group for failure in status.host_failures if failure.template_hash == template_hash)
    return has_failed_group or template_hash != status.stable


class Placer:
    """Places groups of `spec`. Where a method takes `gone`, it assumes that those groups have been removed."""

    def __init__(
        self,
        inventory: Inventory,
        pool: str,
        role: str,
        template_hash: str,
        spec: RoleSpec,
        status: PoolStatus | None = None,
    ) -> None:
        self._inventory = inventory
        self._pool = pool
        self._role = role
        self._hash = template_hash
        self._spec = spec
        self.port = spec.template.port
        self.hosts = spec.placement.hosts
        self.gpus_per_group = spec.template.ranks if spec.placement.use_gpus else 0
        self.gpus_per_host = self.gpus_per_group // self.hosts
        self._weights = inventory.weights.get((pool, template_hash, role), Weights())
        failures = status.host_failures if status else ()
        self._suspects = {node for failure in failures for node in failure.nodes}
        self._backing_off = _find_backing_off(failures, template_hash)
        self._excluded = self._backing_off if status and _is_looking_for_a_host(status, template_hash) else {}
        # the hosts of a group must agree on a model; None: each node may use any of its own
        self._models: Sequence[str | None] = [None]
        if self.hosts > 1 and self.gpus_per_host and len(inventory.models) > 1:
            self._models = inventory.models

    def place(self, count: int, peers: Iterable[Group], preferred: Set[str] = _NOBODY) -> Iterator[Group]:
        """Add up to `count` groups to the inventory, away from `peers`, and on `preferred` nodes first."""
        peers = list(peers)
        passes: list[Set[str]] = [self._suspects, self._backing_off.keys(), _NOBODY] if self._suspects else [_NOBODY]
        if preferred:
            passes.insert(0, self._suspects | (self._inventory.nodes.keys() - preferred))
        for avoided in passes:
            for model in self._models:
                for group in self._place(count, peers, model, avoided):
                    peers.append(group)
                    count -= 1
                    yield group
        # last, because the search for moves does not look at the spread
        yield from islice(self._place_on_targets(), max(0, count))

    def _place(self, count: int, peers: Iterable[Group], model: str | None, avoided: Set[str]) -> Iterator[Group]:
        if count <= 0:
            return
        nodes = self._inventory.nodes
        label = self._spec.placement.spread_by
        on_node = Counter(host.node for group in peers for host in group.hosts)
        in_zone: Counter[str] = Counter()
        for name, groups in on_node.items():
            in_zone[nodes[name].labels.get(label, "")] += groups
        zones: dict[str, list[tuple[int, tuple[bool, int], str]]] = defaultdict(list)

        def offer(node: Node) -> None:
            if node.name not in avoided and (slots := self._count_slots(node, model=model)):
                # a group with several hosts needs that many nodes with room, so it takes the emptiest ones
                fit = len(self._free_gpus(node)) if self.hosts == 1 else -slots
                lacks_weights = node.name not in self._weights.held_on
                heappush(zones[node.labels.get(label, "")], (on_node[node.name], (lacks_weights, fit), node.name))

        for node in nodes.values():
            offer(node)
        order = [(in_zone[zone], heap[0], zone) for zone, heap in zones.items()]
        heapify(order)
        for _ in range(count):
            # stay in one zone if any is large enough
            tried = []
            while order and len(zones[order[0][2]]) < self.hosts:
                tried.append(heappop(order)[2])
            if order:
                tried.insert(0, heappop(order)[2])
            chosen: list[Node] = []
            for zone in tried:
                while zones[zone] and len(chosen) < self.hosts:
                    chosen.append(nodes[heappop(zones[zone])[2]])
                    in_zone[zone] += 1
            if len(chosen) < self.hosts:
                return
            yield self._add_group(tuple(Host(node.name, self._pick_gpus(node, model)) for node in chosen))
            for node in chosen:
                on_node[node.name] += 1
                offer(node)
            for zone in tried:
                if zones[zone]:
                    heappush(order, (in_zone[zone], zones[zone][0], zone))

    def capacity(self, gone: Set[str] = _NOBODY) -> int:
        """Count how many more groups would fit."""
        nodes = self._inventory.nodes.values()
        histograms = (Counter(self._count_slots(node, gone, model) for node in nodes) for model in self._models)
        return sum(map(self._count_whole_groups, histograms))

    def count_gpus(self) -> int:
        """Count the free GPUs that the placement rules allow, whether or not they make whole groups."""
        return sum(len(self._free_gpus(node)) for node in self._inventory.nodes.values() if matches(node, self._spec))

    def room_on(self, name: str, gone: Set[str]) -> tuple[int, dict[str, list[str]]]:
        """Return how many groups could have ranks on a node, and the GPUs that they could use, by model."""
        node = self._inventory.nodes[name]
        if not (slots := self._count_slots(node, gone)):
            return 0, {}
        return slots, {gpus[0].model: list(map(gpu_name, gpus)) for gpus in self._free_by_model(node, gone, None)}

    def _place_on_targets(self) -> Iterator[Group]:
        """Add groups on the GPUs that due moves have reserved for this role."""
        for move in self._inventory.moves.due:
            is_for_role = (move.pool, move.role, len(move.target)) == (self._pool, self._role, self.hosts)
            if is_for_role and all(map(self._can_use, move.target)):
                yield self._add_group(move.target)

    def _can_use(self, host: Host) -> bool:
        node = self._inventory.nodes.get(host.node)
        if node is None or len(host.gpus) != self.gpus_per_host or not self._is_open(node):
            return False
        is_free = set(host.gpus) <= set(map(gpu_name, self._unused_gpus(node, _NOBODY)))
        return is_free and self._room_under_limit(node) > 0 and not self._port_user(node)

    def make_room(self, candidates: Sequence[Group], gone: Set[str]) -> Iterator[list[Group]]:
        """Yield sets of `candidates` whose removal lets more groups fit, each assuming that the earlier ones go."""
        for model in self._models:
            yield from self._make_room(candidates, gone, model)

    def _make_room(self, candidates: Sequence[Group], gone: Set[str], model: str | None) -> Iterator[list[Group]]:
        nodes = self._inventory.nodes
        gone = set(gone)
        slots = {name: self._count_slots(node, gone, model) for name, node in nodes.items()}
        histogram = Counter(slots.values())
        capacity = self._count_whole_groups(histogram)
        tried: dict[str, list[Group]] = defaultdict(list)
        useful: dict[str, Group] = {}
        for group in candidates:
            gone.add(group.name)
            for host in group.hosts:
                tried[host.node].append(group)
                new_slots = self._count_slots(nodes[host.node], gone, model)
                if new_slots > slots[host.node]:
                    histogram.update({slots[host.node]: -1, new_slots: 1})
                    slots[host.node] = new_slots
                    useful.update((peer.name, peer) for peer in tried.pop(host.node))
            new_capacity = self._count_whole_groups(histogram)
            if new_capacity > capacity:
                yield list(useful.values())
                capacity = new_capacity
                useful = {}

    def reasons(self) -> dict[str, str]:
        """Say for each node why one more group does not fit, up to `MAX_REASONS` nodes, the likeliest ones first."""
        nodes = sorted(
            self._inventory.nodes.values(),
            key=lambda node: (not matches(node, self._spec), not node.alive, node.cordoned, not node.gpus, node.name),
        )
        return {node.name: self._why_no_room(node) for node in nodes[:MAX_REASONS]}

    def _add_group(self, hosts: Sequence[Host]) -> Group:
        prefix = self._pool if self._role == "unified" else f"{self._pool}-{self._role}"
        name = self._inventory.new_name(prefix)
        group = Group(name, self._pool, hosts, self._role, self._hash, port=self.port)
        self._inventory.add(group)
        return group

    def _pick_gpus(self, node: Node, model: str | None) -> tuple[str, ...]:
        """Prefer an aligned block such as GPUs 4 to 7, which usually shares a PCIe switch or NVLink bridges."""
        size = self.gpus_per_host
        free = next((gpus for gpus in self._free_by_model(node, _NOBODY, model) if len(gpus) >= size), [])
        blocks = (free[i : i + size] for i in range(len(free) - size + 1) if size and free[i].index % size == 0)
        block = next((gpus for gpus in blocks if gpus[-1].index - gpus[0].index == size - 1), free[:size])
        return tuple(gpu_name(gpu) for gpu in block)

    def _allowed_gpus(self, node: Node) -> Sequence[Gpu]:
        names = self._spec.placement.gpus
        if names and (node.gpus or not self._inventory.reports_gpus):
            return list({gpu_name(gpu): gpu for gpu in self._inventory.resolve_gpus(node, names)}.values())
        return visible_gpus(node)

    def _free_gpus(self, node: Node, gone: Set[str] = _NOBODY) -> list[Gpu]:
        unused = self._unused_gpus(node, gone)
        if reserved := self._inventory.moves.reserved:
            return [gpu for gpu in unused if (node.name, gpu_name(gpu)) not in reserved]
        return unused

    def _unused_gpus(self, node: Node, gone: Set[str]) -> list[Gpu]:
        users = self._inventory.users[node.name]
        usable = self._inventory.usable[node.name]
        placement = self._spec.placement
        if placement.gpus:
            usable = {gpu_name(gpu): gpu for gpu in self._allowed_gpus(node) if is_usable(gpu)}
        free = [gpu for name, gpu in usable.items() if name not in users or users[name] <= gone]
        if placement.gpu_model or placement.min_gpu_memory:
            free = [gpu for gpu in free if is_wanted(gpu, placement)]
        return free

    def _free_by_model(self, node: Node, gone: Set[str], model: str | None) -> Iterable[list[Gpu]]:
        """Return the node's free GPUs of each model, or of `model` only."""
        by_model: dict[str, list[Gpu]] = {}
        for gpu in self._free_gpus(node, gone):
            if model is None or gpu.model == model:
                by_model.setdefault(gpu.model, []).append(gpu)
        return by_model.values()

    def _is_open(self, node: Node) -> bool:
        takes_groups = node.alive and not node.cordoned and not node.drained
        is_avoided = node.name in self._excluded or node.name in self._weights.obstacles
        return takes_groups and not is_avoided and matches(node, self._spec)

    def _count_slots(self, node: Node, gone: Set[str] = _NOBODY, model: str | None = None) -> int:
        """Count how many more groups could have ranks on this node."""
        if not self._is_open(node):
            return 0
        slots = MAX_PER_NODE
        if self.gpus_per_host:
            slots = 0
            for gpus in self._free_by_model(node, gone, model):
                slots += len(gpus) // self.gpus_per_host
        if slots and self.port:
            slots = 0 if self._port_user(node, gone) else 1
        if not slots:
            return 0
        return max(0, min(slots, self._room_under_limit(node, gone)))

    def _room_under_limit(self, node: Node, gone: Set[str] = _NOBODY) -> int:
        groups = self._inventory.groups_on[node.name]
        peers = sum(g.pool == self._pool and g.role == self._role and g.name not in gone for g in groups)
        return (self._spec.placement.max_per_node or MAX_PER_NODE) - peers

    def _port_user(self, node: Node, gone: Set[str] = _NOBODY) -> str:
        port = self.port
        groups = self._inventory.groups_on[node.name]
        return next((g.name for g in groups if ports_overlap(g.port, port) and g.name not in gone), "")

    def _count_whole_groups(self, nodes_by_slots: Counter[int]) -> int:
        """Count the groups that these slots make, given that a group's hosts all differ."""
        groups = sum(slots * nodes for slots, nodes in nodes_by_slots.items()) // self.hosts
        while True:
            # a node can give each group only one of its slots
            usable_slots = sum(min(slots, groups) * nodes for slots, nodes in nodes_by_slots.items())
            if usable_slots // self.hosts >= groups:
                return groups
            groups = usable_slots // self.hosts

    def _why_no_room(self, node: Node) -> str:
        if not matches(node, self._spec):
            wanted = self._spec.placement.selector.items() - node.labels.items()
            return "lacks the label " + ", ".join(f"{key}={value}" for key, value in sorted(wanted))
        if not node.alive:
            return "its daemon is down"
        if node.drained or node.cordoned:
            return "drained" if node.drained else "cordoned"
        if node.name in self._weights.obstacles:
            return self._weights.obstacles[node.name]
        if node.name in self._excluded:
            return f"backing off, because {self._excluded[node.name]}"
        if self._count_slots(node):
            same_model = " with the same GPU model" if len(self._models) > 1 else ""
            return f"has room, but a group needs {self.hosts} such nodes{same_model}"
        allowed = self._allowed_gpus(node)
        free = len(self._free_gpus(node))
        if free >= self.gpus_per_host:
            if max(map(len, self._free_by_model(node, _NOBODY, None)), default=0) < self.gpus_per_host:
                return f"needs {self.gpus_per_host} GPUs of one model, but its {free} free ones differ"
            if self._room_under_limit(node) <= 0:
                return f"has reached maxPerNode ({self._spec.placement.max_per_node or MAX_PER_NODE})"
            return f"port {self.port} is in use by group/{self._port_user(node)}"
        if not node.gpus and not allowed:
            return "reports no GPUs; for groups that need none, set placement.useGpus to false"
        counts = Counter({"in use": -free})
        counts.update(map(self._why_unusable, allowed))
        counts["not allowed"] = len(node.gpus) - len(allowed)
        details = "".join(f", {number} {reason}" for reason, number in counts.items() if number > 0)
        return f"needs {self.gpus_per_host} GPU{'s' * (self.gpus_per_host > 1)}: {free} free{details}"

    def _why_unusable(self, gpu: Gpu) -> str:
        if gpu.cordoned:
            return "cordoned"
        if not is_healthy(gpu):
            return "held or unhealthy"
        if not is_wanted(gpu, self._spec.placement):
            return f"of another model or size ({gpu.model}, {gpu.memory_total / 2**30:.1f} GiB)"
        return f"occupied: {gpu.occupied}" if gpu.occupied else "in use"
