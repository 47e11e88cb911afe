"""Which of the stored moves are due, and which GPUs they reserve.

Invariant: moves that await an operator's drain reserve nothing and disturb nobody until then.
"""

from collections.abc import Iterable, Sequence
from functools import cached_property

from infctl.domain.operations.planner.cluster import Cluster, Group
from infctl.domain.operations.planner.spec import Host, Move

Gpus = frozenset[tuple[str, str]]  # node and GPU name


def _gpus_of(hosts: Iterable[Host]) -> Gpus:
    return frozenset((host.node, gpu) for host in hosts for gpu in host.gpus)


class Moves:
    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self.reserved: set[tuple[str, str]] = set()
        self.pools: set[str] = set()  # that take part
        self.due: list[Move] = []
        self.by_group: dict[str, Move] = {}  # the groups that have to leave now
        self.reasons: dict[str, str] = {}  # by group
        for pool in cluster.pools:
            if not pool.status or not pool.spec.roles:
                continue
            for role_status in pool.status.roles.values():
                if all(group.stopped for group in self.find_drains(role_status.moves)):
                    self._add(role_status.moves, pool.spec.name)

    def _add(self, moves: Sequence[Move], for_pool: str) -> None:
        """Moves run at once unless they share a GPU. A stop runs alone, so that no group is down early."""
        has_stop = False
        for index, move in enumerate(moves):
            gpus = _gpus_of([*move.source, *move.target])
            has_stop = has_stop or not move.target
            if self.reserved.isdisjoint(gpus) and (index == 0 or not has_stop):
                self.due.append(move)
                if group := self.find_group(move, move.source):
                    self.by_group[group.name] = move
                    self.reasons[group.name] = f"it makes room for pool/{for_pool}"
            self.pools.add(move.pool)
            self.reserved |= gpus

    def find_drains(self, moves: Iterable[Move]) -> list[Group]:
        """Return the groups that an operator has to drain before these moves begin."""
        return [group for move in moves if move.awaits_drain_of and (group := self.find_group(move, move.source))]

    def find_group(self, move: Move, hosts: Iterable[Host]) -> Group | None:
        """Return the group of the move's role on these GPUs. Names would not do: each move gives a new one."""
        return self._groups.get((move.pool, move.role, _gpus_of(hosts)))

    @cached_property
    def _groups(self) -> dict[tuple[str, str, Gpus], Group]:
        groups = (group for group in self._cluster.groups if group.template_hash and group.hosts[0].gpus)
        return {(group.pool, group.role, _gpus_of(group.hosts)): group for group in groups}
