"""Verifies from an engine's request count that aborts took effect, and measures how long they took.

One task per launch polls after an abort. It stops when the engine has no more requests than the gateways account for,
when the launch ends, or a bounded time after the last abort.
"""

from __future__ import annotations

import asyncio

import structlog

from infctl.domain.errors import StoreError
from infctl.domain.request.abort_check import ALARM_AFTER, KEPT, AbortLatency, Excess, fresh
from infctl.ports.store import Store
from infctl.store.codec import BadRecord, decode
from infctl.store.gateway_records import GatewayRecord
from infctl_daemon.gateway.context import GatewayContext
from infctl_daemon.gateway.journal.records import RecordPublisher
from infctl_daemon.gateway.metrics import CANCEL_TO_IDLE, WASTED
from infctl_daemon.gateway.routing.engine_client import EngineClient
from infctl_daemon.gateway.routing.table import RoutingTable
from infctl_daemon.gateway.telemetry.latency import LatencyTracker

log = structlog.get_logger()
POLL_INTERVAL = 0.1
POLL_TIMEOUT = 1.0
POLL_FOR = 4 * ALARM_AFTER


class AbortCheck:
    """`times` holds the cancel-to-idle latencies; `orphans` counts alarms."""

    def __init__(
        self,
        context: GatewayContext,
        table: RoutingTable,
        engines: EngineClient,
        records: RecordPublisher,
        latency: LatencyTracker,
        store: Store,
    ) -> None:
        self._context = context
        self._table = table
        self._engines = engines
        self._records = records
        self._latency = latency
        self._store = store
        self._since: dict[str, list[float]] = {}
        self._tasks: dict[str, asyncio.Task[None]] = {}
        self.times = AbortLatency()
        self.orphans = 0
        self._engines.on_abort = self.aborted

    def stats(self) -> dict[str, float]:
        return {**self.times.summary(), "orphan_alarms": self.orphans, "open": sum(map(len, self._since.values()))}

    def aborted(self, launch: str) -> None:
        """Record an abort, and start polling the launch."""
        times = self._since.setdefault(launch, [])
        if len(times) < KEPT:
            times.append(self._context.now())
        if launch not in self._tasks:
            task = asyncio.get_running_loop().create_task(self._poll(launch), name=f"idle check {launch}")
            self._tasks[launch] = task
            task.add_done_callback(lambda _: self._tasks.pop(launch, None))

    async def forgotten(self, launch: str, timeout: float) -> bool:
        """Return whether the engine drops all requests aborted so far within `timeout` seconds."""
        started = self._context.now()
        while (times := self._since.get(launch)) and times[0] <= started:
            if self._context.now() - started > timeout:
                return False
            await asyncio.sleep(POLL_INTERVAL)
        return True

    async def _poll(self, launch: str) -> None:
        excess = Excess()
        stamps: tuple[float, ...] = ()  # of the first poll after the `timed` aborts being measured
        timed = 0
        try:
            while self._since.get(launch) and self._table.record(launch) and self._table.faulted(launch) is None:
                if self._context.now() - self._since[launch][-1] > POLL_FOR:
                    return
                known = len(self._since[launch])
                counted = await self._count(launch)
                if counted is not None:
                    requests, written = counted
                    claimed = self._table.load.get(launch, 0)
                    if requests > claimed:
                        claimed += await self._peer_streams(launch)
                    if fresh(stamps, written) and requests <= claimed:
                        now, step = self._context.now(), self._latency.step(launch)
                        for since in self._since[launch][:timed]:
                            self.times.add(now - since)
                            self._context.metrics.add(CANCEL_TO_IDLE, now - since)
                            if step:
                                self._context.metrics.count(WASTED, by=int((now - since) / step))
                        del self._since[launch][:timed]
                        stamps = ()
                    if not stamps:
                        stamps = written
                        timed = known
                    excess, alarm = excess.step(requests, claimed, self._context.now())
                    if alarm:
                        self._alarm(launch, requests, claimed)
                await asyncio.sleep(POLL_INTERVAL)
        finally:
            self._since.pop(launch, None)

    async def _count(self, launch: str) -> tuple[int, tuple[float, ...]] | None:
        """Return the engine's running and waiting requests and its schedulers' timestamps, or None on an error."""
        loads = await self._engines.loads(launch, POLL_TIMEOUT)
        if not loads:
            return None
        return sum(one.num_running_reqs + one.num_waiting_reqs for one in loads), tuple(one.timestamp for one in loads)

    async def _peer_streams(self, launch: str) -> int:
        """Return the other gateways' streams on the launch; a huge number if etcd fails, to avoid a false alarm."""
        try:
            listed = await self._store.range(self._context.keys.gateways)
        except StoreError:
            return 1 << 30
        claimed = 0
        for kv in listed.kvs:
            try:
                record = decode(GatewayRecord, kv.value)
            except BadRecord:
                continue
            if record.gateway != self._context.name and launch in record.launches:
                claimed += record.launches[launch].streams
        return claimed

    def _alarm(self, launch: str, requests: int, claimed: int) -> None:
        self.orphans += 1
        record = self._table.record(launch)
        message = f"its engine has {requests} requests, but the gateways account for {claimed}"
        fields = {"requests": requests, "claimed": claimed}
        self._records.announce("worker.orphans", f"group/{record.group if record else ''}", launch, message, fields)
        log.warning("worker.orphans", launch=launch, **fields)
