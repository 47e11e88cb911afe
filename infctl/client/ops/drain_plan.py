"""Previews a drain or restart using the daemon's rules, before anything is written.

Stream outcomes are a forecast; everything else is the current state.
"""

import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass

from infctl.client.state.read import read_available
from infctl.domain.errors import NotFound
from infctl.domain.model import CONTINUED
from infctl.domain.operations.disruption import DisruptionBlock
from infctl.domain.operations.drain import DrainSchedule
from infctl.domain.operations.drain_forecast import Forecast, RunningStream, forecast
from infctl.domain.request.phases import RUNNING
from infctl.ports.store import Store
from infctl.store.keys import Keys
from infctl.store.permits import find_blocks
from infctl.store.records.cluster import Drain, EndpointRecord
from infctl.store.stamp import ms_of, now_ms
from infctl.view.humanize import duration
from infctl.view.state.downtime import UNTIL_RESTARTED, forecast_downtime
from infctl.view.state.gpus import find_gpu, groups_on_gpu
from infctl.view.state.nodes import executors, groups_on
from infctl.view.state.snapshot import Snapshot


@dataclass(frozen=True, slots=True)
class GroupPlan:
    """One affected group. `waits` is the rule that would block it now, with all groups that stop beside it.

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

    `schedule` is relative to the start of the drain. `launches` are all that the command stops together, and `blocks`
    the rules that keep every one of them running for now.
    """

    target: str
    executors: tuple[str, ...]
    unresponsive: tuple[str, ...]
    groups: tuple[GroupPlan, ...]
    schedule: DrainSchedule
    launches: tuple[str, ...] = ()
    blocks: tuple[DisruptionBlock, ...] = ()

    @property
    def streams(self) -> int:
        return sum(group.streams for group in self.groups)


async def read_for_plans(store: Store, keys: Keys) -> Snapshot:
    """Raises StoreError."""
    return await read_available(store, keys, ("nodes", "pools", "groups", "endpoints", "gateways", "streams"))


async def make_plan(
    store: Store,
    keys: Keys,
    snapshot: Snapshot,
    target: str,
    deadline: float = 0.0,
    *,
    below_min: bool = False,
    beside: Iterable[str] = (),
) -> DrainPlan:
    """Plan the stop of a group, a node or a GPU. The default deadline is the longest in the specs of its groups.

    `beside` are groups and nodes drained at the same time, which take no streams. Raises NotFound or StoreError.
    """
    kind, _, name = target.partition("/")
    if kind == "group":
        if name not in snapshot.groups:
            raise NotFound(f"{target} not found", hint="infctl get groups")
        nodes = [snapshot.groups[name].node]
        names = [name]
    elif kind == "gpu":
        names = groups_of(snapshot, target)
        nodes = sorted({snapshot.groups[group].node for group in names})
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
    leaving = frozenset(names).union(*(groups_of(snapshot, other) for other in beside))
    launches = {snapshot.endpoints[group].launch for group in leaving & snapshot.endpoints.keys()}
    blocks = await find_blocks(store, keys, launches, below_min=below_min)
    may_replace = _can_place_replacements(snapshot, {target, *beside})
    return DrainPlan(
        target=target,
        executors=tuple(nodes),
        unresponsive=tuple(node for node in nodes if node not in snapshot.node_leases),
        groups=tuple(
            _plan_group(snapshot, group, blocks, schedule, leaving, may_replace and kind != "group") for group in names
        ),
        schedule=schedule,
        launches=tuple(sorted(launches)),
        blocks=tuple(dict.fromkeys(blocks.values())),
    )


def groups_of(snapshot: Snapshot, address: str) -> list[str]:
    """Return the groups that a drain of this group, node or GPU stops."""
    kind, _, name = address.partition("/")
    if kind == "gpu":
        return groups_on_gpu(snapshot, find_gpu(snapshot, address))
    return [name] if kind == "group" else groups_on(snapshot, name)


def _can_place_replacements(snapshot: Snapshot, targets: set[str]) -> bool:
    """Check that the controller runs and has another node. Whether that has room shows only once it tries."""
    cordoned = {node for node, spec in snapshot.node_specs.items() if spec.cordoned}
    return snapshot.pause is None and any(
        f"node/{node}" not in targets for node in snapshot.node_leases.keys() - cordoned
    )


def _is_ready(snapshot: Snapshot, group: str) -> bool:
    return group in snapshot.endpoints and snapshot.endpoints[group].state == "ready"


def _is_kept_by_min_ready(snapshot: Snapshot, group: str) -> bool:
    """Check whether the group stops only once another one serves in its place."""
    pool = snapshot.pools.get(snapshot.groups[group].pool)
    return pool is not None and pool.min_ready > 0 and _is_ready(snapshot, group)


def forecast_drains(snapshot: Snapshot, plans: Iterable[DrainPlan], *, below_min: bool) -> list[str]:
    """Say which models will not answer once all these drains have finished."""
    stopping = {}
    for plan in plans:
        for group in plan.groups:
            how_long = f"until you undrain {plan.target}"
            if group.replaced:
                how_long = f"unless a replacement finds room and is ready within {duration(plan.schedule.replace_by)}"
            if below_min or not _is_kept_by_min_ready(snapshot, group.name):
                stopping[group.name] = how_long
    return forecast_downtime(snapshot, stopping)


def forecast_restarts(
    snapshot: Snapshot, groups: Sequence[str], *, below_min: bool, wait: bool, now: bool
) -> list[str]:
    """Say which models will not answer at some time while these groups restart."""
    stopping = [group for group in groups if now or below_min or not _is_kept_by_min_ready(snapshot, group)]

    def takes_turns(group: str) -> bool:
        pool = snapshot.pools.get(snapshot.groups[group].pool)
        return wait or (not now and pool is not None and pool.disruptions <= 1)

    batches = [[group] for group in stopping if takes_turns(group)]
    batches.append([group for group in stopping if not takes_turns(group)])
    forecasts = (forecast_downtime(snapshot, dict.fromkeys(batch, UNTIL_RESTARTED)) for batch in batches)
    return sorted({sentence for sentences in forecasts for sentence in sentences})


def _plan_group(
    snapshot: Snapshot,
    name: str,
    blocks: Mapping[str, DisruptionBlock],
    schedule: DrainSchedule,
    leaving: frozenset[str],
    may_replace: bool,
) -> GroupPlan:
    spec = snapshot.groups[name]
    status = snapshot.group_status.get(name)
    endpoint = snapshot.endpoints.get(name)
    pool = snapshot.pools.get(spec.pool)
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
        waits=blocks.get(name),
        forecast=_forecast_streams(snapshot, endpoint, sum(load.tokens for load in known_loads), schedule, leaving)
        if endpoint
        else None,
        replaced=may_replace and bool(spec.template_hash) and _is_ready(snapshot, name),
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
