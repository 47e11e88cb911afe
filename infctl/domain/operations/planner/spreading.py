"""Moves replicas, one at a time for each pool, until they are spread as a new placement would spread them.

A move marks one group as evicted, so `Steps` starts its replacement first and drains it within the disruption budget.
Invariants: each move makes the spread strictly better, so moves end; it starts only in a steady pool, and takes no room
that another pool may need. Moves live in the timers: if those are lost, the replacement is removed as a surplus group.
"""

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass

from infctl.domain.backoff import backoff_delay
from infctl.domain.operations.planner.assessment import Assessment
from infctl.domain.operations.planner.cluster import Cluster, Group, Node
from infctl.domain.operations.planner.history import role_specs
from infctl.domain.operations.planner.inventory import Inventory
from infctl.domain.operations.planner.placement import Placer
from infctl.domain.operations.planner.replicas import Context, Replicas
from infctl.domain.operations.planner.spec import SPREAD_AFTER, PoolStatus, SleepState, State, may_sleep

SEARCH_INTERVAL = 60.0  # a search copies the inventory, and most find nothing
START_TIMEOUT = 60.0  # a daemon begins a launch within seconds, unless something holds it up
MAX_NODE_WAIT = 86_400.0  # a node that has been up for a day is trusted again
DOUBLINGS_PER_SETBACK = 2  # the third setback already keeps moves off a node for hours


@dataclass(frozen=True, slots=True)
class SpreadMove:
    """The group `source` is replaced on `nodes`. `groups` are those that its role had before."""

    role: str
    source: str
    nodes: tuple[str, ...]
    groups: frozenset[str]


@dataclass(frozen=True, slots=True)
class _Rival:
    """A role that may need room for `groups` more groups, and perhaps at once."""

    status: PoolStatus
    role: str
    groups: int
    is_waiting: bool

    def count_room(self, inventory: Inventory, gone: set[str]) -> int:
        status = self.status
        spec = role_specs(status, status.target)[self.role]
        return Placer(inventory, status.pool, self.role, status.target, spec, status).capacity(gone)


class Spreading:
    """What the moves of all pools share during one plan."""

    def __init__(self, cluster: Cluster, context: Context) -> None:
        self._cluster = cluster
        self._context = context
        self._timers = context.timers
        self._settled_nodes = {node.name for node in context.nodes.by_name.values() if self._track_node(node)}

    def _track_node(self, node: Node) -> bool:
        """Count the node's setbacks, and return whether it has been open for long enough after them."""
        timers = self._timers
        is_lost = node.name in self._context.nodes.lost and not node.cordoned
        setbacks = timers.recall(("setbacks", node.name), 0)
        if timers.remember(("is lost", node.name), is_lost) and not timers.recall(("is lost", node.name), False):
            setbacks += 1
        is_open = node.alive and not node.cordoned and not node.drained
        open_for = timers.age("open", node.name, node.incarnation, setbacks) if is_open else 0.0
        timers.remember(("setbacks", node.name), setbacks if open_for < MAX_NODE_WAIT else 0)
        return open_for >= backoff_delay(DOUBLINGS_PER_SETBACK * setbacks, SPREAD_AFTER, MAX_NODE_WAIT)

    def advance(self, rollout: Assessment) -> SpreadMove | None:
        """Continue or start the pool's move, and mark its source as evicted in `rollout.roles`."""
        if not self._may_spread(rollout):
            return None
        key = ("spreading", rollout.status.pool)
        move: SpreadMove | None = self._timers.recall(key, None)
        move = self._continue_move(move, rollout) if move else self._start_move(rollout)
        if move is None:
            return None
        replicas = rollout.roles[move.role]
        source = next(group for group in replicas.new if group.name == move.source)
        replicas.new.remove(source)
        replicas.evicted.append(source)
        replicas.trouble[source.name] = f"it moves to node/{', node/'.join(move.nodes)}, to spread the replicas"
        replicas.preferred_nodes = set(move.nodes)
        return self._timers.remember(key, move)

    def _may_spread(self, rollout: Assessment) -> bool:
        """Soon after a rollout, a replacement that fails could revert it."""
        status = rollout.status
        pool = rollout.pool
        is_rolled_out = status.stable == status.target and not status.previous and not rollout.is_retrying
        is_allowed = pool.spec.disruptions > 0 and not pool.control.paused and not self._context.nodes.blocked
        is_changing = any(role.old or role.leaving or role.parked or role.trouble for role in rollout.roles.values())
        return is_rolled_out and is_allowed and not is_changing and status.sleep.state == SleepState.AWAKE

    def _continue_move(self, move: SpreadMove, rollout: Assessment) -> SpreadMove | None:
        replicas = rollout.roles.get(move.role)
        if replicas is None or replicas.wanted != len(move.groups):
            return None
        added = [group for group in replicas.new if group.name not in move.groups]
        if len(added) != 1 or len(replicas.new) != replicas.wanted + 1:
            return None
        (replacement,) = added
        if why := self._find_reason_to_give_up(replacement):
            replicas.trouble[replacement.name] = f"group/{move.source} stays where it is, because {why}"
            for node in move.nodes:
                self._timers.remember(("setbacks", node), self._timers.recall(("setbacks", node), 0) + 1)
            return None
        return move

    def _find_reason_to_give_up(self, replacement: Group) -> str:
        if replacement.restarts or replacement.has_just_crashed or replacement.failed_starts:
            return "its replacement has failed"
        if replacement.ready:
            return ""
        if not replacement.is_starting and self._timers.age("not started", replacement.name) >= START_TIMEOUT:
            return "its replacement does not start"
        inventory = self._context.inventory
        for rival in (rival for rival in self._list_rivals(replacement) if rival.is_waiting):
            if rival.count_room(inventory, {replacement.name}) > rival.count_room(inventory, set()):
                return f"pool/{rival.status.pool} needs the GPUs of its replacement"
        return ""

    def _start_move(self, rollout: Assessment) -> SpreadMove | None:
        roles = rollout.roles.values()
        groups = [group for replicas in roles for group in replicas.new]
        is_complete = all(len(replicas.new) == replicas.wanted for replicas in roles)
        if not is_complete or not all(group in rollout.available for group in groups):
            return None
        steady_for = self._timers.age("steady", rollout.status.pool, sum(group.restarts for group in groups))
        if steady_for < SPREAD_AFTER or self._timers.age("spread searched", rollout.key, steady_for // SEARCH_INTERVAL):
            return None
        statuses = (pool.status for pool in self._cluster.pools if pool.status)
        if any(role.moves for status in statuses for role in status.roles.values()):
            return None
        return next(filter(None, (self._search(replicas, rollout.status) for replicas in roles)), None)

    def _search(self, replicas: Replicas, status: PoolStatus) -> SpreadMove | None:
        if replicas.spec is None or len(replicas.new) < 2:
            return None
        label = replicas.spec.placement.spread_by
        zone_of = {name: node.labels.get(label, "") for name, node in self._context.nodes.by_name.items()}
        failed_nodes = {node for failure in status.host_failures for node in failure.nodes}
        allowed_nodes = self._settled_nodes - failed_nodes
        for source in _list_crowded(replicas.new, zone_of):
            peers = [group for group in replicas.new if group is not source]
            trial = self._context.inventory.copy()
            placer = Placer(trial, status.pool, replicas.role, status.target, replicas.spec, status)
            replacement = next(placer.place(1, peers, allowed_nodes), None)
            if replacement is None or not allowed_nodes.issuperset(replacement.nodes):
                continue
            is_better = _measure_crowding([*peers, replacement], zone_of) < _measure_crowding(replicas.new, zone_of)
            spans_more_zones = len(set(map(zone_of.get, replacement.nodes))) > len(set(map(zone_of.get, source.nodes)))
            if is_better and not spans_more_zones and not self._takes_needed_room(trial, source):
                names = frozenset(group.name for group in replicas.new)
                return SpreadMove(replicas.role, source.name, replacement.nodes, names)
        return None

    def _takes_needed_room(self, trial: Inventory, source: Group) -> bool:
        """Check whether another role loses room for good, or has none during the move. `trial` has the replacement."""
        pools = self._cluster.pools
        sleepers = {pool.spec.name for pool in pools if may_sleep(role.autoscale for role in pool.spec.roles.values())}
        taking_turns = {group.name for group in self._cluster.groups if group.pool in sleepers - {source.pool}}
        for rival in self._list_rivals(source):
            for gone in (set[str](), taking_turns):
                needed = min(rival.groups, rival.count_room(self._context.inventory, gone))
                room_during = rival.count_room(trial, gone)
                room_after = rival.count_room(trial, gone | {source.name})
                if needed and (not room_during or room_after < needed):
                    return True
        return False

    def _list_rivals(self, group: Group) -> list[_Rival]:
        """List the other roles that lack room, are being rolled out, or may scale up or wake."""
        rivals = []
        for status in (pool.status for pool in self._cluster.pools if pool.status and pool.status.history):
            is_rolling = status.stable != status.target and status.state != State.FAILED
            for role, spec in role_specs(status, status.target).items():
                if (status.pool, role) == (group.pool, group.role) or (counts := status.roles.get(role)) is None:
                    continue
                lacking = max(counts.unplaced, is_rolling, status.sleep.is_kept_waiting)
                growth = spec.autoscale.max - counts.desired if spec.autoscale else 0
                if needed := max(lacking, growth, may_sleep([spec.autoscale])):
                    rivals.append(_Rival(status, role, needed, is_waiting=bool(lacking)))
        return rivals


def _count_hosts(groups: Sequence[Group], zone_of: dict[str, str]) -> tuple[Counter[str], Counter[str]]:
    """Count the hosts of these groups by zone and by node."""
    nodes = [node for group in groups for node in group.nodes]
    return Counter(zone_of[node] for node in nodes), Counter(nodes)


def _measure_crowding(groups: Sequence[Group], zone_of: dict[str, str]) -> list[int]:
    """Return the sums of squares for zones and for nodes, which are lowest for an even spread."""
    return [sum(count**2 for count in counts.values()) for counts in _count_hosts(groups, zone_of)]


def _list_crowded(groups: Sequence[Group], zone_of: dict[str, str]) -> list[Group]:
    """Return a group of the most crowded zone, and one of the most crowded node."""
    in_zone, on_node = _count_hosts(groups, zone_of)

    def crowding(group: Group) -> tuple[int, int]:
        return sum(in_zone[zone_of[node]] for node in group.nodes), sum(on_node[node] for node in group.nodes)

    of_zone = max(groups, key=crowding)
    of_node = max(groups, key=lambda group: crowding(group)[::-1])
    return [of_zone] if of_zone is of_node else [of_zone, of_node]
