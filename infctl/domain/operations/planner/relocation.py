"""Makes room for groups that fit nowhere, by moving groups of other roles and pools that fit elsewhere.

The role reserves GPUs in its status. Their users are then replaced like those of a drained node: each serves until its
replacement is ready. Invariant: GPUs are reserved only if a trial placement has found room for all their users.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from functools import cached_property, partial

from infctl.domain.operations.planner.cluster import Cluster, Group
from infctl.domain.operations.planner.history import role_specs
from infctl.domain.operations.planner.inventory import Inventory
from infctl.domain.operations.planner.placement import Placer
from infctl.domain.operations.planner.spec import Host, PoolStatus
from infctl.domain.operations.planner.timers import Timers

UNPLACED_FOR = 15.0  # GPUs of a group that has just stopped may be about to come free
STALLED_FOR = 90.0  # then the room that the moves counted on is gone, and the search starts again
MAX_CHAIN = 3  # groups that make room for each other
NODE_VISITS = 20_000  # bounds the search of one plan


class Relocation:
    """The search for room during one plan."""

    def __init__(self, cluster: Cluster, inventory: Inventory, timers: Timers) -> None:
        self._cluster = cluster
        self._inventory = inventory
        self._timers = timers
        self._statuses = {pool.spec.name: pool.status for pool in cluster.pools if pool.status}
        self._placements_left = max(20, min(1000, NODE_VISITS // max(1, len(inventory.nodes))))
        self._is_moving = bool(inventory.reserved)

    def reservations(self, status: PoolStatus, role: str, *, lacks_groups: bool) -> Sequence[Host]:
        """Return the GPUs that the role should have reserved from now on."""
        if not lacks_groups:
            return ()
        role_status = status.roles[role]
        if role_status.reserved:
            return self._still_needed(status, role)
        if not role_status.unplaced or self._timers.age("unplaced", status.pool, role) < UNPLACED_FOR:
            return ()
        # Two searches would count on the same free GPUs. A group that was asked to move may pass the request on.
        was_displaced = any(map(self._inventory.reserved_by_other, self._groups_of(status.pool, role)))
        if self._is_moving and not was_displaced:
            return ()
        reserved: list[Host] = []
        trial = self._inventory
        for _ in range(role_status.unplaced):
            # with the shortest chain, no two roles keep asking each other to move
            chains = map(partial(self._find_room, trial, status, role), range(1, MAX_CHAIN + 1))
            if (found := next(filter(None, chains), None)) is None:
                break
            hosts, trial = found
            reserved += hosts
            self._is_moving = True
        return reserved

    def _still_needed(self, status: PoolStatus, role: str) -> list[Host]:
        displaced = {group.pool for group in self._cluster.groups if self._inventory.reserved_by_other(group)}
        groups = (group for group in self._cluster.groups if group.pool in displaced)
        is_advancing = any(group.is_starting or group.name in self._inventory.leaving for group in groups)
        if not is_advancing and self._timers.age("moves stalled", status.pool, role) >= STALLED_FOR:
            return []
        placer = _placer(self._inventory, status, role)
        movable = self._movable_for(status.pool, role) | self._inventory.leaving
        return [host for host in status.roles[role].reserved if placer.could_use(host, movable)]

    def _find_room(
        self, inventory: Inventory, status: PoolStatus, role: str, depth: int
    ) -> tuple[Sequence[Host], Inventory] | None:
        """Return the GPUs for one group, and the inventory after their users have moved."""
        placer = _placer(inventory, status, role)
        if not depth or self._placements_left <= 0 or inventory.count_free() < placer.gpus_per_group:
            return None
        self._placements_left -= 1
        for hosts in placer.options(self._movable_for(status.pool, role)):
            if self._placements_left <= 0:
                break
            users = sorted(inventory.users_of(hosts))
            trial = inventory.copy()
            trial.add(Group(trial.new_name(status.pool), status.pool, hosts, role))
            if after := self._move_all(trial, [self._movable[name] for name in users], depth):
                return hosts, after
        return None

    def _move_all(self, trial: Inventory, groups: Iterable[Group], depth: int) -> Inventory | None:
        for group in sorted(groups, key=lambda group: -sum(len(host.gpus) for host in group.hosts)):
            self._placements_left -= 1
            status = self._statuses[group.pool]
            if list(_placer(trial, status, group.role).place(1, ())):
                continue
            if (found := self._find_room(trial, status, group.role, depth - 1)) is None:
                return None
            trial = found[1]
        return trial

    def _groups_of(self, pool: str, role: str) -> list[Group]:
        return [group for group in self._movable.values() if group.pool == pool and group.role == role]

    def _movable_for(self, pool: str, role: str) -> set[str]:
        return self._movable.keys() - {group.name for group in self._groups_of(pool, role)}

    @cached_property
    def _movable(self) -> dict[str, Group]:
        """The controller's groups in pools that allow a drain and are not rolling out."""
        templates = {
            (pool.spec.name, pool.status.target)
            for pool in self._cluster.pools
            if pool.status and pool.status.stable == pool.status.target and pool.spec.roles and pool.spec.disruptions
        }
        groups = (group for group in self._cluster.groups if group.template_hash and not group.drained_by)
        return {group.name: group for group in groups if (group.pool, group.template_hash) in templates}


def _placer(inventory: Inventory, status: PoolStatus, role: str) -> Placer:
    spec = role_specs(status, status.target)[role]
    return Placer(inventory, status.pool, role, status.target, spec, status.host_failures)
