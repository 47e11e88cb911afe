"""Makes room for groups that fit nowhere, by moving other groups.

The role that lacks room stores the moves in its status, and each pool's `Steps` carries out its own. Invariants: moves
are stored only if they end with a place for every group that they touch; one role searches in a plan, with the whole
budget, and the roles take turns.
"""

import math
from collections.abc import Mapping, Sequence
from dataclasses import replace

from infctl.domain.group.state import Phase
from infctl.domain.operations.planner.actions import Action, Create
from infctl.domain.operations.planner.cluster import Cluster, DrainedBy, Group
from infctl.domain.operations.planner.history import role_specs
from infctl.domain.operations.planner.layout import Budget, Layout, NodeUse, Replica, RoleRules
from infctl.domain.operations.planner.move_order import find_schedule
from infctl.domain.operations.planner.packing import find_packings
from infctl.domain.operations.planner.placement import Placer
from infctl.domain.operations.planner.replicas import Context
from infctl.domain.operations.planner.report import describe_moves
from infctl.domain.operations.planner.spec import Host, Move, PoolStatus

UNPLACED_FOR = 15.0  # GPUs of a group that has just stopped may be about to come free
STALLED_FOR = 90.0  # then the room that the moves counted on is gone, and the search starts again
SEARCH_INTERVAL = 60.0
SEARCH_BUDGET = 30_000
ENOUGH_MOVES = 50  # further groups wait for the next search, because every gateway and daemon receives the status

RoleKey = tuple[str, str]  # pool and role


class Relocation:
    """The last part of a plan. `run` amends the `actions`, and the `statuses` of the pools that were planned."""

    def __init__(
        self, cluster: Cluster, context: Context, actions: Sequence[Action], statuses: Mapping[str, PoolStatus]
    ) -> None:
        self.actions = list(actions)
        self.statuses = dict(statuses)
        self._cluster = cluster
        self._inventory = context.inventory
        self._timers = context.timers
        self._nodes = context.nodes
        self._specs = {pool.spec.name: pool.spec for pool in cluster.pools}
        self._roles = {
            (pool, role): counts for pool, status in statuses.items() for role, counts in status.roles.items()
        }
        self._creates = [action for action in actions if isinstance(action, Create)]
        self._unplaced = [key for key, counts in self._roles.items() if counts.unplaced]

    def run(self) -> None:
        moves = {key: self._find_remaining(key) for key, counts in self._roles.items() if counts.moves}
        searched_at = {key: self._timers.first(("searched", key), -math.inf) for key in self._unplaced}
        due = [key for key in self._unplaced if self._is_search_due(key, searched_at[key])]
        # two searches would count on the same free GPUs
        if self._unplaced and not self._inventory.moves.reserved:
            if self._creates:
                moves = self._repack_new_groups() | moves
            elif due and not self._nodes.blocked:  # what still serves is not disturbed for groups that may return
                key = min(due, key=searched_at.__getitem__)
                self._timers.remember(("searched", key), self._timers.now)
                moves[key] = self._search(key)
        for (pool, role), role_moves in moves.items():
            status = self.statuses[pool]
            roles = {**status.roles, role: replace(status.roles[role], moves=role_moves)}
            self.statuses[pool] = describe_moves(replace(status, roles=roles), role_moves)

    def _is_search_due(self, key: RoleKey, searched_at: float) -> bool:
        has_waited = self._timers.age("unplaced", key) >= UNPLACED_FOR
        is_operator_draining = any(g.drained_by for g in self._inventory.moves.find_drains(self._roles[key].moves))
        return has_waited and not is_operator_draining and self._timers.now - searched_at >= SEARCH_INTERVAL

    def _find_remaining(self, key: RoleKey) -> list[Move]:
        """Return the role's moves that are not done; none if they are needless or have stalled."""
        moves = self._roles[key].moves
        lacking = {*self._unplaced, *((create.pool, create.role) for create in self._creates)}
        involved = {(move.pool, move.role) for move in moves}
        if involved.isdisjoint(lacking):
            return []
        due = [move for move in moves if any(move is other for other in self._inventory.moves.due)]
        groups = (group for group in self._cluster.groups if (group.pool, group.role) in involved)
        # the last status of a group on a dead node would keep the GPUs reserved for good
        supervised = (group for group in groups if group.hosts[0].node not in self._nodes.missing)
        is_advancing = any(group.is_starting or group.drained_by is DrainedBy.CONTROLLER for group in supervised)
        if due and not is_advancing and self._timers.age("moves stalled", key, len(moves)) >= STALLED_FOR:
            return []
        find_group = self._inventory.moves.find_group
        remaining = list(moves)
        for move in due:
            has_arrived = not move.target or find_group(move, move.target) or (move.pool, move.role) not in lacking
            if has_arrived and not find_group(move, move.source):
                remaining.remove(move)
        return remaining

    def _search(self, key: RoleKey) -> list[Move]:
        if not self._has_enough_free(key):
            return []
        layout, rules = self._build_layout(self._cluster.groups)
        moves: list[Move] = []
        for _ in range(self._roles[key].unplaced):
            schedule = find_schedule(layout, Replica(rules[key], ready=True), may_ask_operator=not moves)
            if schedule is None:
                break
            moves += schedule.moves
            layout = schedule.layout
            if len(moves) >= ENOUGH_MOVES:
                break
        return moves

    def _repack_new_groups(self) -> dict[RoleKey, list[Move]]:
        """Place this plan's new groups differently if more then fit. Return moves that start those further groups."""
        keys = list(filter(self._has_enough_free, self._unplaced))
        if not keys:
            return {}
        groups = [Group(new.group, new.pool, new.hosts, new.role, new.template_hash) for new in self._creates]
        layout, rules = self._build_layout(groups)
        targets: dict[Replica, Sequence[Host]] = {}
        for key in keys:
            layout.budget.left = SEARCH_BUDGET / len(keys)
            for _ in range(min(ENOUGH_MOVES, self._roles[key].unplaced)):
                packing = next(find_packings(layout, Replica(rules[key])), None)
                if packing is None:
                    break
                layout = packing.layout
                targets.update(packing.targets)
        hosts_by_group = {replica.name: tuple(hosts) for replica, hosts in targets.items()}
        for index, action in enumerate(self.actions):
            if isinstance(action, Create) and action.group in hosts_by_group:
                self.actions[index] = replace(action, hosts=hosts_by_group[action.group])
        starts: dict[RoleKey, list[Move]] = {}
        for replica, hosts in targets.items():
            if not replica.name:
                key = (replica.rules.pool, replica.rules.role)
                starts.setdefault(key, []).append(Move(*key, target=tuple(hosts)))
        return starts

    def _has_enough_free(self, key: RoleKey) -> bool:
        return 0 < self._placer(key).gpus_per_group <= sum(map(self._inventory.count_free, self._inventory.nodes))

    def _build_layout(self, groups: Sequence[Group]) -> tuple[Layout, dict[RoleKey, RoleRules]]:
        """Return a layout of those among the groups that may move, and every role's rules."""
        movable: set[str] = set()
        rules = {key: self._build_rules(key, movable) for key in self._roles}
        replicas: dict[str, dict[Replica, Sequence[Host]]] = {name: {} for name in self._inventory.nodes}
        for group in groups:
            role_rules = rules.get((group.pool, group.role))
            if role_rules and role_rules.placer.gpus_per_group and self._may_move(group):
                movable.add(group.name)
                replica = Replica(role_rules, group.name, group.ready)
                for host in group.hosts:
                    replicas[host.node][replica] = group.hosts
        nodes = {
            name: NodeUse(name, {gpu.model for gpu in node.gpus}, self._inventory.count_free(name), replicas[name])
            for name, node in self._inventory.nodes.items()
        }
        return Layout(nodes, Budget(SEARCH_BUDGET)), rules

    def _may_move(self, group: Group) -> bool:
        status = self.statuses[group.pool]
        is_settled = group.template_hash == status.target and status.stable in ("", status.target)
        may_drain = not group.drained_by and (self._specs[group.pool].disruptions > 0 or not group.ready)
        has_gpus = all(host.gpus and self._inventory.nodes[host.node].alive for host in group.hosts)
        return is_settled and may_drain and has_gpus and group.phase != Phase.FAILED

    def _build_rules(self, key: RoleKey, movable: set[str]) -> RoleRules:
        pool, role = key
        spec = self._specs[pool]
        status = self.statuses[pool]
        counts = status.roles[role]
        size = counts.desired + role_specs(status, status.target)[role].spares
        must_serve = max(1, spec.min_ready)  # the command that deployed another pool has announced no outage here
        return RoleRules(
            pool=pool,
            role=role,
            placer=self._placer(key),
            movable=movable,
            unavailable=max(0, size - counts.ready),
            max_unavailable=min(spec.rollout.max_unavailable, size - min(must_serve, counts.desired)),
        )

    def _placer(self, key: RoleKey) -> Placer:
        pool, role = key
        status = self.statuses[pool]
        spec = role_specs(status, status.target)[role]
        return Placer(self._inventory, pool, role, status.target, spec, status)
