"""Orders the moves that lead to a packing, within each role's `maxUnavailable` and `minReady`.

A replica moves as soon as its target has room. When none has, others step aside: to free GPUs elsewhere, or else they
stop. For example, to swap A and B on two full nodes: A stops, B moves to A's node, and A starts on B's.
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace

from infctl.domain.operations.planner.layout import Budget, Layout, Option, Replica
from infctl.domain.operations.planner.packing import Packing, find_packings
from infctl.domain.operations.planner.spec import Host, Move

MAX_PACKINGS_WITH_DRAINS = 5
DRAINS_BUDGET = 5000


@dataclass(frozen=True, slots=True)
class Schedule:
    """The moves so far, and the layout after them."""

    layout: Layout
    positions: Mapping[Replica, Sequence[Host]]  # of the replicas that take part; empty while one is stopped
    pending: Mapping[Replica, Sequence[Host]]  # the targets that are not reached yet
    moves: tuple[Move, ...] = ()

    @property
    def cost(self) -> tuple[int, int, int]:
        return sum(bool(move.awaits_drain_of) for move in self.moves), self.stops, len(self.moves)

    @property
    def stops(self) -> int:
        return sum(not move.target for move in self.moves)


def find_schedule(layout: Layout, newcomer: Replica, *, may_ask_operator: bool) -> Schedule | None:
    """Return the least disruptive moves that the search finds, ending with the newcomer's start."""
    schedules = []
    unreachable = []
    for packing in find_packings(layout, newcomer):
        schedule = _order(layout, packing, newcomer, drained=())
        if schedule is None:
            unreachable.append(packing)
        elif schedule.stops:
            schedules.append(schedule)
        else:
            return schedule
    if schedules or not may_ask_operator:
        return _cheapest(schedules)
    layout = replace(layout, budget=Budget(DRAINS_BUDGET))
    packings = unreachable[:MAX_PACKINGS_WITH_DRAINS]
    return _cheapest(_order_with_drains(layout, packing, newcomer) for packing in packings)


def _cheapest(schedules: Iterable[Schedule | None]) -> Schedule | None:
    return min(filter(None, schedules), key=lambda schedule: schedule.cost, default=None)


def _order_with_drains(layout: Layout, packing: Packing, newcomer: Replica) -> Schedule | None:
    """Assume that an operator drains all replicas that move, then spare as many as possible."""
    drained = list(packing.sources)
    best = _order(layout, packing, newcomer, drained)
    for spared in sorted(packing.sources, key=lambda replica: replica.size):
        fewer = [replica for replica in drained if replica is not spared]
        if layout.budget.left > 0 and (schedule := _order(layout, packing, newcomer, fewer)):
            best = schedule
            drained = fewer
    return best


def _order(layout: Layout, packing: Packing, newcomer: Replica, drained: Sequence[Replica]) -> Schedule | None:
    start = Schedule(layout, packing.sources, {replica: packing.targets[replica] for replica in packing.sources})
    for replica in drained:
        start = _record(start, replica, (), awaits_drain_of=replica.name)
    schedule: Schedule | None = start
    may_displace = set(packing.sources)  # each only until it first arrives, so that the loop ends
    while schedule and schedule.pending:
        may_displace &= schedule.pending.keys()
        schedule = _advance(schedule, [replica for replica in schedule.pending if replica in may_displace])
    return schedule and _arrive(schedule, newcomer, packing.targets[newcomer])


def _advance(schedule: Schedule, may_displace: Sequence[Replica]) -> Schedule | None:
    """Bring one more replica to its target."""
    for replica, target in schedule.pending.items():
        if arrived := _arrive(schedule, replica, target):
            return arrived
    return _cheapest(_displace(schedule, replica) for replica in may_displace if schedule.layout.budget.left > 0)


def _arrive(schedule: Schedule, replica: Replica, target: Sequence[Host]) -> Schedule | None:
    """Move the replica to its target, or to other free GPUs of the same nodes."""
    hosts = []
    for host in target:
        options = _of_same_model(schedule.layout.free_options(replica, host.node), replica, host)
        if not options:
            return None
        is_free = schedule.layout.nodes[host.node].users.keys().isdisjoint(host.gpus)
        hosts.append(host if is_free else options[0].host)
    pending = {other: hosts for other, hosts in schedule.pending.items() if other is not replica}
    return _move(replace(schedule, pending=pending), replica, hosts)


def _of_same_model(options: Iterable[Option], replica: Replica, host: Host) -> list[Option]:
    _, gpus_by_model = replica.rules.room_on(host.node)
    return [option for option in options if host.gpus[0] in gpus_by_model[option.model]]


def _displace(schedule: Schedule, replica: Replica) -> Schedule | None:
    """Have others step aside, and move the replica to its target."""
    target = schedule.pending[replica]
    for host in target:
        options = _of_same_model(schedule.layout.options(replica, host.node, fixed=()), replica, host)
        cleared = _cheapest(_step_aside(schedule, option, target) for option in options)
        if cleared is None:
            return None
        schedule = cleared
    return _arrive(schedule, replica, target)


def _step_aside(schedule: Schedule, option: Option, avoided: Sequence[Host]) -> Schedule | None:
    for replica in option.displaced:
        hosts = schedule.layout.nodes[option.host.node].replicas[replica]
        positions = {**schedule.positions, replica: hosts}
        pending = {replica: hosts, **schedule.pending}  # one that had no target comes back
        detour = _find_free_hosts(schedule.layout, replica, {host.node for host in avoided})
        moved = _move(replace(schedule, positions=positions, pending=pending), replica, detour)
        if moved is None:
            return None
        schedule = moved
    return schedule


def _find_free_hosts(layout: Layout, replica: Replica, avoided: set[str]) -> Sequence[Host]:
    placer = replica.rules.placer
    hosts_by_model: dict[str, list[Host]] = {}
    for use in layout.emptiest_first():
        if use.free < placer.gpus_per_host or use.name in avoided:
            continue
        for option in layout.free_options(replica, use.name):
            hosts = hosts_by_model.setdefault(option.model, [])
            hosts.append(option.host)
            if len(hosts) == placer.hosts:
                return hosts
    return ()


def _move(schedule: Schedule, replica: Replica, target: Sequence[Host]) -> Schedule | None:
    """Move, start or stop the replica, unless that leaves too few of its role."""
    after = _record(schedule, replica, target)
    move = after.moves[-1]
    if replica.ready and move.source and move.unavailable > replica.rules.max_unavailable:
        return None
    return after


def _record(schedule: Schedule, replica: Replica, target: Sequence[Host], awaits_drain_of: str = "") -> Schedule:
    rules = replica.rules
    source = schedule.positions.get(replica, ())
    positions = {**schedule.positions, replica: target}
    stopped = sum(other.rules is rules and other.ready and not hosts for other, hosts in positions.items())
    move = Move(rules.pool, rules.role, tuple(source), tuple(target), rules.unavailable + stopped, awaits_drain_of)
    layout = schedule.layout.remove(replica, source).add(replica, target)
    return Schedule(layout, positions, schedule.pending, (*schedule.moves, move))
