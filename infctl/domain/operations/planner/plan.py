"""Plans the next step for every pool."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from infctl.domain.operations.planner.actions import Action, Create
from infctl.domain.operations.planner.cluster import Cluster, Host
from infctl.domain.operations.planner.spec import PoolStatus, RoleStatus, State
from infctl.domain.operations.planner.timers import Memory


@dataclass(frozen=True, slots=True)
class Plan:
    """`statuses` has every pool that should have one. `blocked` says why lost nodes' groups are not replaced."""

    actions: tuple[Action, ...]
    statuses: Mapping[str, PoolStatus]
    blocked: str
    memory: Memory


def plan(cluster: Cluster, memory: Memory, now: float, stamp: str = "") -> Plan:
    """Decide what to do now. `now` is monotonic; `stamp` is the time of day, for the history."""
    actions: list[Action] = []
    statuses = {}
    nodes = [node.name for node in cluster.nodes if node.alive]
    groups = {group.name: group for group in cluster.groups}
    for pool in cluster.pools:
        for role, spec in pool.spec.roles.items():
            names = [f"{pool.spec.name}-{n}" for n in range(spec.replicas)]
            for n, name in enumerate(names):
                if name not in groups and nodes:
                    hosts = (Host(nodes[n % len(nodes)]),)
                    actions.append(Create(name, pool.spec.name, role, pool.template_hash, spec.template, hosts, stamp))
            ready = sum(name in groups and groups[name].ready for name in names)
            state = State.COMPLETE if ready == spec.replicas else State.PROGRESSING
            roles = {role: RoleStatus(spec.replicas, spec.replicas, ready, spec.replicas)}
            statuses[pool.spec.name] = PoolStatus(pool.spec.name, state, target=pool.template_hash, roles=roles)
    return Plan(tuple(actions), statuses, "", Memory(now, memory.values))
