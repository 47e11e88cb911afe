"""Chooses the targets of a drill's faults and how to revert them. The same cluster layout gives the same plan.

Invariants: a plan affects only what it names; it is refused if it would exceed the drill's limits or the cluster has
nothing to fail over to; reverting a fault that was never injected is harmless, so rollback is safe at any step.
"""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from enum import StrEnum

from infctl.domain.drill.daemon_fault import DaemonFault, DaemonFaultKind
from infctl.domain.drill.model import Act, Drill, Fault, Part, Which


@dataclass(frozen=True, slots=True)
class Process:
    """A process, identified by pid and start time (clock ticks since boot)."""

    title: str
    pid: int
    start: int


@dataclass(frozen=True, slots=True)
class Gpu:
    name: str
    node: str
    pci: str


@dataclass(frozen=True, slots=True)
class Group:
    """A running group. `processes` includes the ranks, `gpus` are the monitored ones, and `lines` are its links from
    gateways that can be cut."""

    name: str
    launch: str
    ready: bool
    streams: int = 0
    ranks: tuple[Process, ...] = ()
    processes: tuple[Process, ...] = ()
    gpus: tuple[Gpu, ...] = ()
    node: str = ""
    lines: tuple[str, ...] = ()
    replica: bool = False  # the controller made it
    role: str = "unified"


@dataclass(frozen=True, slots=True)
class Pool:
    """A pool with a template. `settled`: it has rolled out. `waits`: a rollout would wait for an operator."""

    name: str
    settled: bool = True
    waits: bool = False


@dataclass(frozen=True, slots=True)
class Gateway:
    """`lines` are its links to etcd that can be cut."""

    name: str
    process: Process
    streams: int = 0
    lines: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class Node:
    """A host and its daemon; `lines` are its links to etcd that can be cut."""

    name: str
    daemon: Process
    lines: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class ClusterLayout:
    """`allows`: the policy lets daemons inject faults. `live`: we do not own the processes, so daemons must."""

    groups: tuple[Group, ...] = ()
    gateways: tuple[Gateway, ...] = ()
    etcd: tuple[Process, ...] = ()
    daemon: Process | None = None
    nodes: tuple[Node, ...] = ()
    allows: bool = False
    live: bool = False
    pool: Pool | None = None
    waits_for_launch: bool = False  # the pool has `launchWaitSeconds`
    paired: bool = False  # its prefill groups obey the drill's transfer faults
    kv_store: bool = False  # every group uses a KV store that the drill may take away
    request_store: Process | None = None


UP = "up"  # a direction on a link: client to server
DOWN = "down"


class Undo(StrEnum):
    """How a fault is reverted."""

    NOTHING = "nothing"
    THAW = "thaw"  # resume the stopped processes
    START = "start"  # restart the killed processes
    MAKE_ROOM = "make-room"
    MEND = "mend"  # restore the links
    MOUNT = "mount"  # bring the KV store back
    RESUME = "resume"  # let KV transfers go on
    POWER = "power"  # restart the host
    BY_ITSELF = "by-itself"  # the daemon reverts it, even if the drill dies


@dataclass(frozen=True, slots=True)
class Hit:
    """A fault with its targets. It should replace `launches` and disconnect the clients of `gateways`.

    `moves`: it proves something only if `streams` are running. `lines` are cut in the directions `ways`. The endpoints
    of the groups `unlisted` must leave the store before the fault is reverted. `pool` is the one whose
    controller is tested. The transfers of the prefill group `source` are held halfway first.
    """

    fault: Fault
    what: str
    processes: tuple[Process, ...] = ()
    groups: tuple[str, ...] = ()
    launches: tuple[str, ...] = ()
    gateways: tuple[str, ...] = ()
    moves: bool = False
    streams: int = 0
    undo: Undo = Undo.NOTHING
    order: DaemonFault | None = None  # for the daemon that injects it
    lines: tuple[str, ...] = ()
    ways: tuple[str, ...] = (UP, DOWN)
    unlisted: tuple[str, ...] = ()
    pool: str = ""
    source: str = ""

    @property
    def renews(self) -> bool:
        """Whether the restarted daemon must publish every endpoint again."""
        return self.fault.part is Part.DAEMON and self.fault.act is Act.KILL


@dataclass(frozen=True, slots=True)
class PlanRefusal:
    """Why a fault cannot be injected, with a hint."""

    why: str
    hint: str = ""


# the faults allowed in a live cluster
LIVE = frozenset({(Act.KILL, Part.RANK), (Act.KILL, Part.WORKER), (Act.XID_79, Part.GPU), (Act.LEAVE, Part.CLIENTS)})
LIVE |= {(Act.RESTART, Part.REPLICAS), (Act.FREEZE, Part.CONTROLLER), (Act.MIGRATE, Part.OWN_STREAM)}
NOT_ALLOWED = PlanRefusal("the cluster's policy does not allow drills", "infctl policy edit: spec.drills.enabled")
NO_KV_STORE = PlanRefusal(
    "the groups use no KV store that a drill can take away",
    "infctl drill run NAME --fresh; SGLang's hierarchical cache needs a GPU",
)
NO_LINKS = PlanRefusal("this cluster has no network links that a drill can cut", "infctl drill run NAME --fresh")


def draw_faults(drill: Drill, seed: int) -> tuple[Fault, ...]:
    """Return the faults of one run: all of them, or a selection and order derived from the seed."""
    if not drill.draw:
        return drill.faults
    remaining = list(drill.faults)
    chosen = []
    for _ in range(min(drill.draw, len(remaining))):
        seed, index = divmod(seed, len(remaining))
        chosen.append(remaining.pop(index))
    return tuple(chosen)


def aim(fault: Fault, layout: ClusterLayout, max_groups: int) -> Hit | PlanRefusal:
    """Choose the targets of a fault."""
    if layout.live and (fault.act, fault.part) not in LIVE:
        return PlanRefusal(f"{fault} is only allowed in a disposable cluster", "infctl drill run NAME --fresh")
    match fault.part:
        case Part.RANK | Part.WORKER | Part.GPU:
            return _aim_at_group(fault, layout, max_groups)
        case Part.REPLICAS | Part.CONTROLLER:
            return _aim_at_controller(fault, layout, max_groups)
        case Part.HOST if fault.act is Act.KILL:
            return _aim_at_controller(fault, layout, max_groups)
        case Part.TO_WORKER | Part.FROM_WORKER | Part.WORKER_ETCD | Part.HOST:
            return _aim_at_links(fault, layout, max_groups)
        case Part.PREFILL | Part.DECODE | Part.KV_TRANSFER:
            return _aim_at_pair(fault, layout, max_groups)
        case Part.KV_INDEX:
            return _aim_at_kv_index(fault, layout)
        case Part.KV_STORE:
            return Hit(fault, "the KV store", undo=Undo.MOUNT) if layout.kv_store else NO_KV_STORE
        case Part.REQUEST_STORE:
            if layout.request_store is None:
                return PlanRefusal("this drill needs its own Valkey", "infctl drill run NAME --fresh")
            return Hit(fault, "the request store", (layout.request_store,), undo=_undo_for(fault))
        case Part.GATEWAY_ETCD:
            return _aim_at_gateway_link(fault, layout)
        case Part.GATEWAY:
            return _aim_at_gateway(fault, layout)
        case Part.ETCD:
            return _aim_at_etcd(fault, layout)
        case Part.DAEMON if layout.daemon is None:
            return PlanRefusal("no node daemon runs here")
        case Part.DAEMON:
            assert layout.daemon is not None
            undo = Undo.MAKE_ROOM if fault.act is Act.FULL_DISK else _undo_for(fault)
            return Hit(fault, "the node daemon", (layout.daemon,), undo=undo)
        case Part.OWN_STREAM:
            return Hit(fault, "one of the drill's own streams")
        case Part.CLIENTS:
            return Hit(fault, f"{fault.count} client{'s' if fault.count > 1 else ''}")
        case Part.CONVERSATIONS:
            return Hit(fault, f"conversations for {fault.count} % of the caches")
        case Part.GROUPS:
            groups = tuple(group.name for group in layout.groups)
            if len(groups) < 2:
                return PlanRefusal("a rolling restart needs at least two groups")
            hit = Hit(fault, f"{len(groups)} groups, one after the other", groups=groups)
            return replace(hit, launches=tuple(group.launch for group in layout.groups))


def _undo_for(fault: Fault) -> Undo:
    return Undo.THAW if fault.act is Act.FREEZE else Undo.START


def _aim_at_group(fault: Fault, layout: ClusterLayout, max_groups: int) -> Hit | PlanRefusal:
    ready = [group for group in layout.groups if group.ready]
    down = len(layout.groups) - len(ready)
    if down + 1 > max_groups:
        return PlanRefusal(
            f"{down} group{' is' if down == 1 else 's are'} not ready, and one more would exceed the drill's limit",
            "infctl get groups",
        )
    if fault.which is Which.ONLY:
        if len(ready) != 1 or not layout.waits_for_launch:
            why = "this drill needs a pool with one group and launchWaitSeconds"
            return PlanRefusal(why, "infctl drill run NAME --fresh")
    elif len(ready) < 2:
        return PlanRefusal("no other group is ready to take over the streams", "infctl get groups")
    by_load = sorted(ready, key=lambda group: (group.streams, group.name))
    group = by_load[-1] if fault.which is Which.BUSY else by_load[0]
    moves = fault.which is not Which.IDLE
    hit = Hit(fault, "", groups=(group.name,), launches=(group.launch,), moves=moves, streams=group.streams)
    if fault.part is Part.GPU:
        if not group.gpus:
            return PlanRefusal(f"no GPU of group/{group.name} is monitored", "infctl dev up --gpus")
        if not layout.allows:
            return NOT_ALLOWED
        gpu = group.gpus[-1]
        order = DaemonFault(DaemonFaultKind.XID_79, f"gpu/{gpu.name}", gpu.node, gpu.pci, seconds=fault.lasts)
        target = f"gpu/{gpu.name} of group/{group.name}"
        return replace(hit, what=target, undo=Undo.BY_ITSELF, order=order)
    if layout.live and not layout.allows:
        return NOT_ALLOWED
    if layout.live:
        kind = DaemonFaultKind.KILL_RANK if fault.part is Part.RANK else DaemonFaultKind.KILL_WORKER
        target = f"{'one rank' if fault.part is Part.RANK else 'every rank'} of group/{group.name}"
        order = DaemonFault(kind, f"group/{group.name}", group.node, launch=group.launch)
        return replace(hit, what=target, order=order)
    if not group.ranks:
        return PlanRefusal(f"the processes of group/{group.name} were not found")
    if fault.part is Part.WORKER:
        processes = group.processes
        target = f"all {len(processes)} processes of group/{group.name}"
    else:
        processes = group.ranks[-1:]
        target = f"{processes[0].title} of group/{group.name}"
    undo = Undo.THAW if fault.act is Act.FREEZE else Undo.NOTHING
    return replace(hit, what=target, processes=processes, undo=undo)


def _aim_at_controller(fault: Fault, layout: ClusterLayout, max_groups: int) -> Hit | PlanRefusal:
    """Plan a pause, a rollout, or the loss of the busiest group's node."""
    if (pool := layout.pool) is None:
        return PlanRefusal("this drill needs a pool with a template", "infctl drill run NAME --fresh")
    if pool.waits:
        why = f"a rollout of pool/{pool.name} would wait: it or the controller is paused, or promotion is manual"
        return PlanRefusal(why, f"infctl rollout status pool/{pool.name}")
    if fault.part is Part.CONTROLLER:
        return Hit(fault, "the controller", undo=Undo.BY_ITSELF, pool=pool.name)
    if not pool.settled:
        return PlanRefusal(f"pool/{pool.name} has not rolled out", f"infctl rollout status pool/{pool.name}")
    group_hit = _aim_at_group(replace(fault, part=Part.WORKER), layout, max_groups)
    if isinstance(group_hit, PlanRefusal):
        return group_hit
    if fault.part is Part.REPLICAS:
        launches = tuple(group.launch for group in layout.groups if group.replica)
        return Hit(fault, f"the {len(launches)} replicas of pool/{pool.name}", launches=launches, pool=pool.name)
    name = next(group.node for group in layout.groups if group.name in group_hit.groups)
    on_node = [group for group in layout.groups if group.node == name]
    if len(on_node) == len(layout.groups):
        return PlanRefusal(f"every group runs on node/{name}, so none could take over the streams")
    daemons = (node.daemon for node in layout.nodes if node.name == name)
    return replace(
        group_hit,
        fault=fault,
        what=f"node/{name} and everything on it",
        processes=(*daemons, *(process for group in on_node for process in group.processes)),
        groups=tuple(group.name for group in on_node),
        launches=tuple(group.launch for group in on_node),
        undo=Undo.START,
        pool=pool.name,
    )


def _aim_at_pair(fault: Fault, layout: ClusterLayout, max_groups: int) -> Hit | PlanRefusal:
    """Plan the loss of the busiest decode group, or a fault in the transfers of the first prefill group."""
    if not layout.paired:
        return PlanRefusal("this drill needs its own prefill/decode pairs", "infctl drill run NAME --fresh")
    role = "decode" if fault.part is Part.DECODE else "prefill"
    groups = [group for group in layout.groups if group.role == role or not group.ready]
    # streams count on their decode group, so among prefill groups this takes the first, which also wins ties in routing
    which = fault.which if role == "decode" else Which.IDLE
    hit = _aim_at_group(
        replace(fault, part=Part.WORKER, which=which), replace(layout, groups=tuple(groups)), max_groups
    )
    if isinstance(hit, PlanRefusal):
        return hit
    if fault.part is Part.DECODE:
        return replace(hit, fault=fault)
    source = hit.groups[0]
    if fault.part is Part.PREFILL:
        return replace(hit, fault=fault, undo=Undo.RESUME, source=source)
    return Hit(fault, f"the KV transfers of group/{source}", undo=Undo.RESUME, source=source)


def _aim_at_kv_index(fault: Fault, layout: ClusterLayout) -> Hit | PlanRefusal:
    group = max(
        (group for group in layout.groups if group.ready), key=lambda group: (group.streams, group.name), default=None
    )
    if group is None:
        return PlanRefusal("no group is ready", "infctl get groups")
    if not layout.allows:
        return NOT_ALLOWED
    order = DaemonFault(
        DaemonFaultKind.PAUSE_KV_INDEX, f"group/{group.name}", group.node, launch=group.launch, seconds=fault.lasts
    )
    return Hit(fault, f"the KV feeds of node/{group.node}", undo=Undo.BY_ITSELF, order=order)


def _aim_at_links(fault: Fault, layout: ClusterLayout, max_groups: int) -> Hit | PlanRefusal:
    """Plan a network cut of the busiest group or of its node."""
    group_hit = _aim_at_group(replace(fault, part=Part.WORKER), layout, max_groups)
    if isinstance(group_hit, PlanRefusal):
        return group_hit
    group = next(group for group in layout.groups if group.name in group_hit.groups)
    node = next((node for node in layout.nodes if node.name == group.node), None)
    if not group.lines or node is None or not node.lines:
        return NO_LINKS
    hit = Hit(fault, f"gateways from group/{group.name}", lines=group.lines, undo=Undo.MEND)
    hit = replace(hit, moves=True, streams=group.streams)
    on_node = [peer for peer in layout.groups if peer.node == node.name]
    match fault.part:
        case Part.TO_WORKER:
            return replace(hit, ways=(UP,))
        case Part.FROM_WORKER:
            return replace(hit, what=f"group/{group.name} from gateways", ways=(DOWN,))
        case Part.WORKER_ETCD:
            names = tuple(peer.name for peer in on_node if peer.ready)
            return replace(hit, what=f"node/{node.name} from etcd", lines=node.lines, unlisted=names)
    if len(on_node) == len(layout.groups):
        return PlanRefusal(f"every group runs on node/{node.name}, so none could take over the streams")
    processes = (node.daemon, *(process for peer in on_node for process in peer.processes))
    return replace(
        hit,
        what=f"node/{node.name} and everything on it",
        processes=processes,
        groups=tuple(peer.name for peer in on_node),
        launches=tuple(peer.launch for peer in on_node),
        lines=(*node.lines, *(line for peer in on_node for line in peer.lines)),
        undo=Undo.POWER,
    )


def _aim_at_gateway_link(fault: Fault, layout: ClusterLayout) -> Hit | PlanRefusal:
    gateway_hit = _aim_at_gateway(fault, layout)
    if isinstance(gateway_hit, PlanRefusal):
        return gateway_hit
    gateway = next(gateway for gateway in layout.gateways if gateway.name in gateway_hit.gateways)
    if not gateway.lines:
        return NO_LINKS
    target = f"gateway/{gateway.name} from etcd"
    return Hit(fault, target, moves=True, streams=gateway.streams, lines=gateway.lines, undo=Undo.MEND)


def _aim_at_gateway(fault: Fault, layout: ClusterLayout) -> Hit | PlanRefusal:
    if len(layout.gateways) < 2:
        return PlanRefusal("there is no other gateway to take over the streams", "infctl dev up --gateways 2")
    gateway = max(layout.gateways, key=lambda gateway: (gateway.streams, gateway.name))
    return Hit(
        fault,
        f"gateway/{gateway.name}",
        processes=(gateway.process,),
        gateways=(gateway.name,),
        moves=True,
        streams=gateway.streams,
        undo=_undo_for(fault),
    )


def _aim_at_etcd(fault: Fault, layout: ClusterLayout) -> Hit | PlanRefusal:
    if fault.act is Act.KILL and len(layout.etcd) < 3:
        return PlanRefusal("etcd would lose quorum without this member", "infctl dev up --etcd 3")
    if not layout.etcd:
        return PlanRefusal("no etcd of this cluster runs here")
    processes: Sequence[Process] = layout.etcd if fault.act is Act.FREEZE else layout.etcd[:1]
    target = f"{processes[0].title}" if len(processes) == 1 else f"all {len(processes)} members of etcd"
    return Hit(fault, target, tuple(processes), undo=_undo_for(fault))
