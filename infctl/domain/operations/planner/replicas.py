"""Sorts a pool's groups by what should become of them."""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field

from infctl.domain.group.state import Phase
from infctl.domain.operations.planner.cluster import DrainedBy, Gpu, Group
from infctl.domain.operations.planner.inventory import Inventory, is_held
from infctl.domain.operations.planner.nodes import Nodes
from infctl.domain.operations.planner.placement import is_wanted, matches
from infctl.domain.operations.planner.spec import PoolStatus, RoleSpec
from infctl.domain.operations.planner.timers import Timers

HELD_AFTER = 30.0  # findings settle, and a silent driver may return, before a group leaves its GPUs


@dataclass(frozen=True, slots=True)
class Context:
    """What all pools share during one plan."""

    nodes: Nodes
    inventory: Inventory
    timers: Timers


@dataclass(slots=True)
class Replicas:
    """The controller's groups of one role. Each is in exactly one list. `spec` is None for a role that was removed."""

    role: str
    spec: RoleSpec | None = None
    desired: int = 0
    new: list[Group] = field(default_factory=list)  # of the target template
    old: list[Group] = field(default_factory=list)
    evicted: list[Group] = field(default_factory=list)  # to be replaced elsewhere
    parked: list[Group] = field(default_factory=list)  # drained by an operator; they keep their place
    leaving: list[Group] = field(default_factory=list)  # drained by the controller
    trouble: dict[str, str] = field(default_factory=dict)  # by group: why it is evicted, or soon will be
    preferred_nodes: set[str] = field(default_factory=set)  # for its next group

    @property
    def size(self) -> int:
        return self.desired + self.spec.spares if self.spec else 0

    @property
    def wanted(self) -> int:
        """How many groups should run."""
        return max(0, self.size - len(self.parked))

    @property
    def shortfall(self) -> int:
        """How many of the wanted groups have no place, with any template."""
        return max(0, self.wanted - len(self.new) - len(self.old) - len(self.leaving))

    @property
    def groups(self) -> list[Group]:
        return self.new + self.old + self.evicted + self.parked + self.leaving


def sort_replicas(
    groups: Iterable[Group], specs: Mapping[str, RoleSpec], status: PoolStatus, context: Context
) -> dict[str, Replicas]:
    """Sort the `groups` of one pool by role. `specs` are those of the target template."""
    roles = {role: Replicas(role, spec, status.roles[role].desired) for role, spec in specs.items()}
    revisions = {revision.template_hash: revision.roles for revision in status.history}
    managed = [group for group in groups if group.template_hash]
    failures = {failure.group: failure for failure in status.host_failures}
    for group in managed:
        replicas = roles.get(group.role) or roles.setdefault(group.role, Replicas(group.role))
        if group.drained_by is DrainedBy.CONTROLLER:
            replicas.leaving.append(group)
            continue
        is_moving = group.name in context.inventory.moves.by_group
        if group.drained_by is DrainedBy.OPERATOR and group.stopped and not is_moving:
            replicas.parked.append(group)
            continue
        spec = revisions.get(group.template_hash, {}).get(group.role)
        why, due = _find_trouble(group, spec, context, is_current=group.template_hash == status.target)
        if not why and group.name in failures:
            why = f"on node/{group.hosts[0].node}, {failures[group.name].why}"
            if group.is_starting:  # the cause of that failure may be gone
                why = f"it failed on node/{group.hosts[0].node}, and is starting there again"
            due = True
        if why:
            replicas.trouble[group.name] = why
        if due:
            replicas.evicted.append(group)
        elif group.template_hash == status.target:
            replicas.new.append(group)
        else:
            replicas.old.append(group)
    return roles


def _find_trouble(group: Group, spec: RoleSpec | None, context: Context, *, is_current: bool) -> tuple[str, bool]:
    """Return why the group cannot stay where it is, and whether it is time to replace it."""
    hosts = [context.nodes.by_name[host.node] for host in group.hosts]
    for node in hosts:
        if node.name in context.nodes.lost:
            # The owner's launch is fenced first, unless it can serve until it has been replaced (ADR 38).
            # A live owner withdraws the endpoint itself.
            may_serve = group.is_answering and is_current and not (node.cordoned or group.drained_by)
            return f"node/{node.name} is lost", may_serve or group.fenced or group.stopped or hosts[0].alive
    for node in hosts:
        if node.drained:
            return f"node/{node.name} is drained", True
    cordoned_gpus = _find_cordoned_gpus(group, context.inventory)
    for address, gpu in cordoned_gpus.items():
        if gpu.drained:
            return f"{address} is drained", True
    if group.drained_by is DrainedBy.NODE:
        return "its node or GPU is drained", True
    for node in hosts:
        if not node.alive:
            return f"the daemon of node/{node.name} is down", not group.ready and node.name in context.nodes.overdue
        if spec and not matches(node, spec):
            return f"node/{node.name} does not match the node selector", True
    if reason := context.inventory.moves.reasons.get(group.name):
        return reason, True
    if spec and (spec.placement.gpu_model or spec.placement.min_gpu_memory):
        for node, host in zip(hosts, group.hosts, strict=True):
            # a GPU that NVML cannot read just now has neither name nor size
            gpus = [gpu for gpu in context.inventory.resolve_gpus(node, host.gpus) if gpu.model and gpu.memory_total]
            if not all(is_wanted(gpu, spec.placement) for gpu in gpus):
                return f"its GPUs on node/{node.name} are of another model or size", True
    if group.ready:
        return "", False
    for node, host in zip(hosts, group.hosts, strict=True):
        gpus = context.inventory.resolve_gpus(node, host.gpus)
        if len(gpus) < len(host.gpus) or any(map(is_held, gpus)):
            due = context.timers.age("held", group.name) >= HELD_AFTER
            return f"a GPU of node/{node.name} is held or missing", due
        if occupied := next((gpu.occupied for gpu in gpus if gpu.occupied), ""):
            due = context.timers.age("occupied", group.name) >= HELD_AFTER
            return f"a GPU of node/{node.name} is occupied: {occupied}", due
        cordoned = f"node/{node.name}" if node.cordoned else next(iter(cordoned_gpus), "")
        if cordoned and group.phase == Phase.IDLE and not group.drained_by:
            due = context.timers.age("cordoned", group.name) >= HELD_AFTER
            return f"{cordoned} was cordoned before it started", due
    return "", False


def _find_cordoned_gpus(group: Group, inventory: Inventory) -> dict[str, Gpu]:
    """Return the group's cordoned GPUs, by address."""
    if not inventory.has_gpu_cordons:
        return {}
    return {
        f"gpu/{host.node}/{gpu.index}": gpu
        for host in group.hosts
        for gpu in inventory.resolve_gpus(inventory.nodes[host.node], host.gpus)
        if gpu.cordoned
    }
