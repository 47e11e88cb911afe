"""Previews a drain or restart using the daemon's rules, before anything is written.

Stream outcomes are a forecast; everything else is the current state.
"""

import math
from collections.abc import Iterable
from dataclasses import dataclass

from infctl.client.state.read import read_available
from infctl.domain.engine.embedding import group_role
from infctl.domain.errors import NotFound
from infctl.domain.model import CONTINUED
from infctl.domain.operations.disruption import DisruptionBlock, judge
from infctl.domain.operations.drain import DrainSchedule
from infctl.domain.operations.drain_forecast import Forecast, RunningStream, forecast
from infctl.domain.request.phases import RUNNING
from infctl.ports.store import Store
from infctl.store.codec import decode
from infctl.store.keys import Keys
from infctl.store.permits import check_permits
from infctl.store.records.cluster import Drain, EndpointRecord
from infctl.store.records.intents import Disruptions
from infctl.store.stamp import ms_of, now_ms
from infctl.view.state.drains import executors, groups_on
from infctl.view.state.snapshot import Snapshot


@dataclass(frozen=True, slots=True)
class GroupPlan:
    """One affected group. `waits` is the rule that would block it now.

    `forecast` is for its streams, or None if there are none or too little is known about them. `replaced`:
    a drain of its node waits for the controller to start another group.
    """

    name: str
    node: str
    state: str
    serves: bool
    streams: int
    waits: DisruptionBlock | None
    forecast: Forecast | None = None
    replaced: bool = False
    launch_wait: float = 0.0  # its pool's


@dataclass(frozen=True, slots=True)
class DrainPlan:
    """`executors` are the nodes whose daemons carry out the drain, and `unresponsive` those not responding.

    `schedule` is relative to the start of the drain.
    """

    target: str
    executors: tuple[str, ...]
    unresponsive: tuple[str, ...]
    groups: tuple[GroupPlan, ...]
    schedule: DrainSchedule

    @property
    def streams(self) -> int:
        return sum(group.streams for group in self.groups)


async def make_plan(
    store: Store,
    keys: Keys,
    target: str,
    deadline: float = 0.0,
    *,
    below_min: bool = False,
    beside: Iterable[str] = (),
) -> DrainPlan:
    """Plan from one snapshot. The default deadline is the spec's; for a node, the longest of its groups.

    `beside` are groups and nodes drained at the same time, which take no streams. Raises NotFound or StoreError.
    """
    snapshot = await read_available(store, keys, ("nodes", "pools", "groups", "endpoints", "gateways", "streams"))
    kind, _, name = target.partition("/")
    if kind == "group":
        if name not in snapshot.groups:
            raise NotFound(f"{target} not found", hint="infctl get groups")
        nodes = [snapshot.groups[name].node]
        names = [name]
    else:
        if name not in snapshot.node_leases and name not in snapshot.node_specs and name not in snapshot.node_status:
            raise NotFound(f"{target} not found", hint="infctl get nodes")
        nodes = executors(snapshot, name)
        names = groups_on(snapshot, name)
    timers = [snapshot.groups[group].drain for group in names] or [Drain()]
    schedule = DrainSchedule.of(
        deadline or max(t.deadline for t in timers),
        min(t.hand_over for t in timers),
        max(t.kill_grace for t in timers),
    )
    disrupted = await _read_disrupted(store, keys, snapshot, names)
    leaving = frozenset(names).union(*(_groups_of(snapshot, other) for other in beside))
    return DrainPlan(
        target=target,
        executors=tuple(nodes),
        unresponsive=tuple(node for node in nodes if node not in snapshot.node_leases),
        groups=tuple(
            _plan_group(snapshot, group, below_min, disrupted, schedule, leaving, kind == "node") for group in names
        ),
        schedule=schedule,
    )


def _groups_of(snapshot: Snapshot, address: str) -> list[str]:
    kind, _, name = address.partition("/")
    return [name] if kind == "group" else groups_on(snapshot, name)


async def _read_disrupted(store: Store, keys: Keys, snapshot: Snapshot, names: Iterable[str]) -> frozenset[str]:
    """Return the groups of these pools that are being disrupted."""
    groups: set[str] = set()
    for pool in {snapshot.groups[name].pool for name in names}:
        if (kv := await store.get(keys.disruption(pool))) is not None:
            permits = await check_permits(store, keys, decode(Disruptions, kv.value))
            groups.update(permits.valid)
    return frozenset(groups)


def _plan_group(
    snapshot: Snapshot,
    name: str,
    below_min: bool,
    disrupted: frozenset[str],
    schedule: DrainSchedule,
    leaving: frozenset[str],
    by_node: bool,
) -> GroupPlan:
    spec = snapshot.groups[name]
    status = snapshot.group_status.get(name)
    endpoint = snapshot.endpoints.get(name)
    pool = snapshot.pools.get(spec.pool)
    ready = {
        other.group
        for other in snapshot.endpoints.values()
        if other.pool == spec.pool and other.state == "ready" and group_role(other.role) == spec.role
    }
    waits = None
    if pool is not None:
        waits = judge(
            name,
            pool=pool.name,
            min_ready=pool.min_ready,
            budget=pool.disruptions,
            ready=ready,
            disrupted=disrupted,
            below_min=below_min,
        )
    loads = [g.launches.get(endpoint.launch) for g in snapshot.gateways.values()] if endpoint else []
    known_loads = [load for load in loads if load]
    hold = snapshot.holds.get(name)
    phase = status.phase if status else "unknown"
    return GroupPlan(
        name=name,
        node=spec.node,
        state=hold.state if hold else phase,
        serves=endpoint is not None,
        streams=sum(load.streams for load in known_loads),
        waits=waits,
        forecast=_forecast_streams(snapshot, endpoint, sum(load.tokens for load in known_loads), schedule, leaving)
        if endpoint
        else None,
        replaced=by_node and bool(spec.template_hash) and name in ready and snapshot.pause is None,
        launch_wait=pool.launch_wait if pool else 0.0,
    )


def _forecast_streams(
    snapshot: Snapshot, endpoint: EndpointRecord, tokens: int, schedule: DrainSchedule, leaving: frozenset[str]
) -> Forecast | None:
    now = now_ms()
    running = [
        RunningStream(
            age=(now - ms_of(stream.started_at)) / 1000.0,
            max_tokens=stream.max_tokens,
            prompt=stream.prompt_tokens,
            left=(ms_of(stream.deadline) - now) / 1000.0 if stream.deadline else math.inf,
            movable=stream.contract in CONTINUED,
        )
        for stream in snapshot.streams.values()
        if stream.launch == endpoint.launch and stream.state in RUNNING and stream.started_at
    ]
    if not running:
        return None
    room = 0
    for other in snapshot.endpoints.values():
        can_take_streams = other.pool == endpoint.pool and other.state == "ready" and other.role != "prefill"
        if can_take_streams and other.group not in leaving:
            streams = sum(load.streams for g in snapshot.gateways.values() if (load := g.launches.get(other.launch)))
            room += max(0, other.max_running + other.max_queued - streams)
    return forecast(running, schedule, tokens, room)
