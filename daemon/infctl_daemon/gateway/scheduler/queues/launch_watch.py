"""Follows the groups and their launches, and decides which streams wait for one."""

import asyncio
import contextlib
import math
import sys
from collections.abc import Callable
from dataclasses import replace
from functools import partial

from infctl.domain.model import EndpointState
from infctl.domain.operations.planner.spec import SleepState
from infctl.domain.request import events as ev
from infctl.domain.request.launch_wait import Forecast, Prospect, why_not_wait
from infctl.domain.request.phases import Phase
from infctl.domain.routing.selection import NoRoute
from infctl.ports.store import Store
from infctl.store.codec import BadRecord, decode
from infctl.store.launch_forecast import LaunchTime, forecast_launch, rank, waits_for_turn
from infctl.store.record_table import RECORDS, match_key
from infctl.store.records.cluster import Generation, GroupSpec, GroupStatus, NodeLease, NodeStatus, PoolSpec
from infctl.store.records.controller import ControllerPause, Leader, PoolStatus
from infctl.store.records.intents import Hold
from infctl.store.stamp import now_ms
from infctl_daemon.gateway.context import GatewayContext
from infctl_daemon.gateway.journal.watch import Changes, follow
from infctl_daemon.gateway.routing.watcher import RoutingWatcher
from infctl_daemon.gateway.streams.stream import Stream
from infctl_daemon.gateway.upstream.last_seen import LastSeen

LISTED_POLL_SECONDS = 0.05  # adds to the TTFT only of a gateway's first requests
FORECAST_TTL_SECONDS = 0.1  # so that hundreds of waiting requests share one
CATCH_UP_SECONDS = 5.0  # after a pause, watches may time out (2 s) and reconnect before they deliver their backlog
_CATCHING_UP = Forecast(Prospect.COMING, "this gateway was paused, and is catching up", math.inf, sys.maxsize)
_FOLDERS = ("groups", "pools", "nodes")


class LaunchWatch:
    """Implements `LaunchRecords`. It keeps those fields of `RECORDS` for which it has an attribute."""

    def __init__(self, *, context: GatewayContext, table: RoutingWatcher, store: Store, last_seen: LastSeen) -> None:
        self._context = context
        self._table = table
        self._store = store
        self._last_seen = last_seen
        self.groups: dict[str, GroupSpec] = {}
        self.group_status: dict[str, GroupStatus] = {}
        self.generations: dict[str, Generation] = {}
        self.holds: dict[str, Hold] = {}
        self.pool_status: dict[str, PoolStatus] = {}
        self.launch_times: dict[str, LaunchTime] = {}
        self.node_leases: dict[str, NodeLease] = {}
        self.node_status: dict[str, NodeStatus] = {}
        self.on_faulty_gpu: Callable[[], None] = lambda: None
        self.leaders: dict[str, Leader] = {}
        self.pauses: dict[str, ControllerPause] = {}
        self._unlisted = set(_FOLDERS)
        self._forecasts: dict[tuple[str, int], Forecast] = {}

    def is_enabled(self, model: str) -> bool:
        return any(pool.launch_wait for pool in self._table.pools_of(model))

    def has_worker(self, model: str) -> bool:
        return not isinstance(self._table.candidates().serving(model), NoRoute)

    def is_giving_way(self, model: str) -> bool:
        """Check whether new requests must leave the model's engines alone, because these are about to sleep.

        Without a controller nothing would follow, so they are served.
        """
        pools = self._table.pools_of(model)
        if not pools or not all(waits_for_turn(self, pool) for pool in pools):
            return False
        has_controller = self.leaders and not self.pauses and not self._table.is_interrupted
        endpoints = (endpoint for endpoint in self._table.endpoints() if endpoint.model == model)
        return bool(has_controller) and all(endpoint.template_hash for endpoint in endpoints)

    def list_sleeping(self) -> list[str]:
        """Return the pools that need no engine now to accept a request."""
        states = (SleepState.ASLEEP, SleepState.WAITING, SleepState.WAKING)
        return sorted(name for name, status in self.pool_status.items() if status.sleep.state in states)

    def last_context_length(self, model: str) -> int | None:
        statuses = filter(None, (self.pool_status.get(pool.name) for pool in self._table.pools_of(model)))
        return min((status.context_length for status in statuses), default=0) or None

    def has_group(self, model: str, name: str) -> bool:
        return name in self.groups and any(pool.name == self.groups[name].pool for pool in self._table.pools_of(model))

    def claimed_at(self, group: str) -> str:
        """Return when the group's launch began, or "" if that is not known."""
        return self.generations[group].at if group in self.generations else ""

    def has_several_groups(self, model: str, role: str) -> bool:
        """Check this for the role, or for any role if it is ""."""
        pools = {pool.name for pool in self._table.pools_of(model)}
        roles = [group.role for group in self.groups.values() if group.pool in pools and role in ("", group.role)]
        return len(roles) > len(set(roles))

    def list_groups_on_faulty_gpus(self) -> set[str]:
        gpus = (gpu for status in self.node_status.values() for gpu in status.gpus)
        return {group for gpu in gpus if gpu.is_faulty for group in gpu.groups}

    def forecast(self, model: str) -> Forecast | None:
        """Return the model's next launch, or None if its requests do not wait."""
        if self._last_seen.awake() - self._last_seen.woke_at < CATCH_UP_SECONDS:
            return _CATCHING_UP  # a group may have started meanwhile, and our timers fire before we hear of it
        if not self.is_enabled(model):
            return None
        if self._unlisted:  # the gateway started from its snapshot, so only its admission limits bound the queue
            max_wait = max(pool.launch_wait for pool in self._table.pools_of(model))
            return Forecast(Prospect.UNKNOWN, "etcd has not been read yet", max_wait=max_wait, capacity=sys.maxsize)
        return max((self._forecast_pool(pool) for pool in self._table.pools_of(model) if pool.launch_wait), key=rank)

    def _forecast_pool(self, pool: PoolSpec) -> Forecast:
        table = self._table
        key = pool.name, len(table.endpoints())  # a crash must show at once
        if key not in self._forecasts:
            ending = {record.group for record in table.records() if record.state == EndpointState.DRAINING}
            ending.update(name for name, status in self.group_status.items() if table.fault_of(status.launch))
            forecast = forecast_launch(self, pool, ending, now_ms())
            if forecast.is_wake_up and table.is_interrupted:
                reason = f"pool/{pool.name} sleeps, and etcd is unreachable"
                forecast = replace(forecast, reason=reason, duration=0.0)  # still coming (R5), at an unknown time
            self._forecasts[key] = forecast
            asyncio.get_running_loop().call_later(FORECAST_TTL_SECONDS, self._forecasts.pop, key)
        return self._forecasts[key]

    def judge(self, stream: Stream, no_worker: ev.NoWorker, *, is_barred: bool) -> ev.NoWorker | ev.LaunchAwaited:
        """Decide for a stream that found no worker. `is_barred`: it must stay away from the last one."""
        model = stream.job.request.model
        state = stream.state
        if no_worker.error is not ev.ErrorType.UNAVAILABLE or no_worker.from_start:
            return no_worker
        if (forecast := self.forecast(model)) is None:
            return no_worker
        has_worker = self.has_worker(model) and not is_barred
        if state.phase is Phase.ADMITTED and state.dequeued:
            return no_worker  # the machine tries the draining groups first
        is_new = state.phase is Phase.ADMITTED or state.shed
        if has_worker and (is_new or forecast.prospect is not Prospect.COMING):
            return no_worker
        now = self._context.now()
        refusal = why_not_wait(
            forecast,
            waited=now - (state.awaiting_since or now),
            since_coming=now - max(state.searching_since, state.awaited_at),
            until_deadline=math.inf if state.no_progress else state.deadline - now,
        )
        if refusal and not has_worker:
            return ev.LaunchAwaited(state.epoch, refusal)
        if forecast.prospect is Prospect.COMING and not refusal:
            return ev.LaunchAwaited(state.epoch)
        return ev.NoWorker(state.epoch, no_worker.error, f"{no_worker.message}: {forecast}")

    async def wait_until_listed(self) -> None:
        """Wait until the launches have been listed, if requests may wait for any. The caller sets the deadline."""
        while self._unlisted and self._table.longest_launch_wait():  # noqa: ASYNC110
            await asyncio.sleep(LISTED_POLL_SECONDS)

    async def run(self) -> None:
        await self._table.ready.wait()
        async with asyncio.TaskGroup() as tasks:
            for folder in _FOLDERS:
                prefix = f"{self._context.keys.root}{folder}/"
                tasks.create_task(follow(self._store, prefix, partial(self._clear, folder), self._apply))

    def _clear(self, folder: str) -> None:
        for _, field, _ in RECORDS[folder]:
            getattr(self, field, {}).clear()
        self._unlisted.discard(folder)

    def _apply(self, changes: Changes) -> None:
        for change in changes:
            self._apply_record(change.key, change.value)

    def _apply_record(self, key: str, value: bytes | None) -> None:
        if (matched := match_key(self._context.keys.parts(key))) is None:
            return
        field, record_type, (name, *_) = matched
        if (records := getattr(self, field, None)) is None:
            return
        if value is None:
            records.pop(name, None)
            return
        with contextlib.suppress(BadRecord):
            records[name] = decode(record_type, value)
        if isinstance(status := records.get(name), PoolStatus):
            self._table.known_routes.update(status.routes)
            self._table.longest_context = max(self._table.longest_context, status.context_length)
        if isinstance(status, NodeStatus) and any(gpu.is_faulty for gpu in status.gpus):
            self.on_faulty_gpu()
