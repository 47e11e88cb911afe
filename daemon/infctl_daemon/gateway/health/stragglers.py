"""Keeps the decode speeds of idle launches current. Launches with streams are polled by the stall detector."""

from __future__ import annotations

import asyncio
import random
from dataclasses import dataclass

from infctl.domain.model import Role
from infctl_daemon.gateway.context import GatewayContext
from infctl_daemon.gateway.routing.engine_client import EngineClient
from infctl_daemon.gateway.routing.table import RoutingTable

TICK_SECONDS = 0.5
MAX_POLLS = 4  # in one tick


@dataclass(eq=False, kw_only=True)
class StragglerMonitor:
    context: GatewayContext
    table: RoutingTable
    engines: EngineClient

    async def run(self) -> None:
        while True:
            await asyncio.sleep(TICK_SECONDS)
            self.table.speeds.expire(self.context.now())
            await asyncio.gather(*map(self._poll, self._choose_idle_launches()))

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
