"""Chooses the cores of a CPU engine whose spec leaves that to the daemon, as a template must."""

from __future__ import annotations

import os

from infctl.domain.engine import cores
from infctl.store.records import GroupSpec, PoolSpec
from infctl_daemon.node.context import NodeContext


def core_binding(context: NodeContext, spec: GroupSpec, pool: PoolSpec) -> dict[str, str]:
    """Reserve the group's share of this daemon's cores, and return the variables for it."""
    if spec.env.get(cores.BIND) != cores.AUTO:
        return {}
    others = [other for other, _ in context.world.specs.values() if other.name != spec.name]
    context.cores = {other.name: context.cores[other.name] for other in others if other.name in context.cores}
    staying = [
        other.name for other in others if other.env.get(cores.BIND) == cores.AUTO and not _is_replaced(other, spec)
    ]
    group_count = len(staying) + 1
    if spec.template_hash and (role := pool.roles.get(spec.role)):  # its other replicas may not exist yet
        replicas = role.replicas + role.spares
        group_count = max(group_count, min(replicas, role.placement.max_per_node or replicas))
    share = context.cores[spec.name] = cores.least_used(
        sorted(os.sched_getaffinity(0)),
        group_count,
        spec.ranks_per_host,
        [taken for name, taken in context.cores.items() if name in staying],
        [taken for name, taken in context.cores.items() if name not in staying],
    )
    return {name: value for name, value in cores.binding(share).items() if name == cores.BIND or name not in spec.env}


def _is_replaced(other: GroupSpec, by: GroupSpec) -> bool:
    return other.pool == by.pool and other.template_hash != by.template_hash
