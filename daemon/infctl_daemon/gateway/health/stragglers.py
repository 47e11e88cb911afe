"""Moves long streams away from lasting stragglers, and polls the idle launches whose speed matters.

Invariants: a move is a planned migration, which counts against neither the stream nor the worker. A stream moves for
speed at most once. Nothing here stops or withdraws a worker (R6).
"""

import asyncio
import random
from dataclasses import dataclass, field

from infctl.domain.model import CONTINUED, Role
from infctl.domain.request.prefill import PrefillRate
from infctl.domain.request.replay import preferred
from infctl.domain.routing.health.decode_speed import is_worth_moving
from infctl_daemon.gateway.context import GatewayContext
from infctl_daemon.gateway.routing.engine_client import EngineClient
from infctl_daemon.gateway.routing.table import RoutingTable
from infctl_daemon.gateway.scheduler.moves.migration import Migrator
from infctl_daemon.gateway.scheduler.router import Router
from infctl_daemon.gateway.streams.registry import StreamRegistry
from infctl_daemon.gateway.streams.stream import Stream

TICK_SECONDS = 0.5  # half the interval of load polls, so that none is missed
MAX_POLLS = 4  # in one tick
MAX_MOVES = 8  # streams considered in one tick
MAX_QUEUED_SECONDS = 0.5  # of prefill on a target, so that few moves are under way if the straggler recovers


@dataclass(eq=False, kw_only=True)
class StragglerMonitor:
    context: GatewayContext
    table: RoutingTable
    engines: EngineClient
    registry: StreamRegistry
    router: Router
    migrator: Migrator
    _moved_ids: set[str] = field(default_factory=set, init=False)

    async def run(self) -> None:
        while True:
            await asyncio.sleep(TICK_SECONDS)
            self.table.speeds.expire(self.context.now())
            self._move_streams()
            await asyncio.gather(*map(self._poll, self._choose_idle_launches()))

    def _move_streams(self) -> None:
        speeds = self.table.speeds
        stragglers = speeds.stragglers()
        slow_launches = (*stragglers, *speeds.slowdown)
        self._moved_ids = {stream_id for stream_id in self._moved_ids if stream_id in self.registry.streams}
        streams = [
            stream
            for launch in stragglers
            if launch in speeds.slowdown and not self.table.is_on_trial(launch)
            for stream in self.registry.streams_on(launch)
            if stream.decoding and stream.contract in CONTINUED and not stream.preparation
            if not stream.caller.pin and stream.id not in self._moved_ids
        ]
        for stream in random.sample(streams, min(len(streams), MAX_MOVES)):
            group = self._choose_faster_group(stream, slow_launches)
            if group and self.migrator.move(stream, "the straggler check", group) is None:
                self._moved_ids.add(stream.id)

    def _choose_faster_group(self, stream: Stream, slow_launches: tuple[str, ...]) -> str:
        """Return a group with a free slot to which it pays to move the stream, or ""."""
        route = self.router.alternative(stream, slow_launches, urgent=False)
        if route is None:
            return ""
        target = route.decoder
        has_free_slot = self.table.cluster_load.load.get(target.launch, 0) < target.max_running
        if not has_free_slot or not preferred(stream.job.sampling) <= target.capabilities:
            return ""

        prefill_launch = (route.prefill or target).launch
        prefill_rate = self.table.prefixes[prefill_launch][0].rate or 1 / PrefillRate().seconds_per_token
        backlog = min(replica.backlog for replica in self.table.prefixes[prefill_launch])
        queued_seconds = (self.registry.pending_prefill(prefill_launch) + backlog) / prefill_rate
        if queued_seconds > MAX_QUEUED_SECONDS:
            return ""

        is_worthwhile = is_worth_moving(
            stream.job.sampling,
            len(stream.tokens),
            saved_per_token=self._estimate_saving(stream.placement.launch, target.launch),
            prefill_seconds=queued_seconds + (stream.job.prompt_tokens + len(stream.tokens)) / prefill_rate,
        )
        return target.group if is_worthwhile else ""

    def _estimate_saving(self, source: str, target: str) -> float:
        """Return the seconds a token. Until new samples show otherwise, earlier moves have changed both speeds."""
        speeds = self.table.speeds
        if target not in speeds.token_seconds:
            return speeds.token_seconds[source] * (1 - 1 / speeds.slowdown[source])
        load = self.table.cluster_load.load
        leaving = sum(stream.preparation is not None for stream in self.registry.streams_on(source))
        staying_share = (load.get(source, 0) - leaving) / speeds.find_present_sample(source).batch_size
        source_seconds = speeds.token_seconds[source] * min(1.0, staying_share)
        growth = load.get(target, 0) / speeds.find_present_sample(target).batch_size
        return source_seconds - speeds.token_seconds[target] * max(1.0, growth)

    def _choose_idle_launches(self) -> list[str]:
        """An idle engine still decodes its daemon's canaries, which show a peer's speed and a straggler's recovery."""
        speeds = self.table.speeds
        launches = list(speeds.stragglers())
        if self.table.load:
            decoders = (record for record in self.table.records() if record.role != Role.PREFILL)
            launches += [record.launch for record in decoders if speeds.is_missing_peer(record)]
        idle = [launch for launch in launches if launch not in self.table.load]
        return random.sample(idle, min(len(idle), MAX_POLLS))

    async def _poll(self, launch: str) -> None:
        loads = await self.engines.loads(launch, self.context.limits.probe)
        if loads and (record := self.table.record(launch)) is not None:
            self.table.speeds.observe_load(record, loads, 0.0, self.context.now())
