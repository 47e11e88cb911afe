"""Chooses a role's replica count from queue and KV pressure.

Invariants: the count stays within its bounds; it rises only while no group is starting, at most to double; it falls by
one at a time, and only if the rest would survive the loss of a group.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from math import ceil
from statistics import fmean

from infctl.domain.group.state import Phase
from infctl.domain.operations.planner.cluster import Load, Pool
from infctl.domain.operations.planner.replicas import Replicas
from infctl.domain.operations.planner.spec import RoleSpec
from infctl.domain.operations.planner.timers import Timers
from infctl.domain.routing.headroom import GroupUsage, headroom

CALM = 0.8  # after scaling down, the load must stay below this share of the thresholds


def bounded(spec: RoleSpec, current: int | None) -> int:
    """Return the count to start from: `replicas`, or with autoscaling the `current` count within its bounds."""
    if spec.autoscale is None:
        return spec.replicas
    return max(spec.autoscale.min, min(spec.autoscale.max, spec.replicas if current is None else current))


def autoscale(pool: Pool, replicas: Replicas, timers: Timers, room: Callable[[], int], *, may_shrink: bool) -> int:
    """Return the next count. `room` counts the groups that would still fit."""
    spec, count = replicas.spec, replicas.desired
    if spec is None or (rules := spec.autoscale) is None or pool.queued is None:
        return count
    groups = replicas.new + replicas.old
    loads = [group.load for group in groups if group.ready]
    serving = max(1, min(count, len(loads)))
    waiting = pool.queued + sum(load.waiting for load in loads)
    kv = sum(load.kv_usage or 0.0 for load in loads)  # in units of one group's memory
    key = (pool.spec.name, replicas.role, count)

    needed = ceil(kv / rules.kv_usage) if kv > serving * rules.kv_usage else 0
    if waiting > serving * rules.queue or (waiting and not count):
        needed = max(needed, count + ceil(waiting / spec.template.max_running))
    if any(load.streams for load in loads) and not _survives(spec, loads, count):
        needed = max(needed, count + 1)
    if needed:
        starting = any(not g.ready and g.phase != Phase.FAILED and g.name not in replicas.trouble for g in groups)
        if starting or count >= rules.max or timers.age("pressure", *key) < rules.up_after:
            return count
        fit = len(groups) + len(replicas.parked) - spec.spares + room()
        return max(count, min(max(needed, count + 1), max(1, 2 * count), rules.max, fit))

    fewer = min(count - 1, len(loads))
    calm = waiting <= CALM * rules.queue * fewer and kv <= CALM * rules.kv_usage * fewer
    if may_shrink and count > rules.min and loads and calm and _survives(spec, loads, count - 1):
        return count - (timers.age("calm", *key) >= rules.down_after)
    return count


def _survives(spec: RoleSpec, loads: Sequence[Load], count: int) -> bool:
    """Check whether `count` groups and the spares, sharing this load evenly, would survive the loss of one."""
    if count < 1 or sum(load.kv_usage or 0.0 for load in loads) > count + spec.spares - 1:
        return False
    rates = [load.prefill_tokens_per_s for load in loads if load.prefill_tokens_per_s]
    idle = GroupUsage("", 0, 0, spec.template.max_running, fmean(rates) if rates else None)
    streams, tokens = sum(load.streams for load in loads), sum(load.tokens for load in loads)
    busy = [idle._replace(streams=(streams + n) // count, tokens=tokens // count) for n in range(count)]
    return headroom(busy + [idle] * spec.spares).survives
