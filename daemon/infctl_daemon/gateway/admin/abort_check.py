"""Verifies from an engine's request count that aborts took effect, and measures how long they took.

One task per launch polls after an abort. It stops when the engine has no more requests than the gateways account for,
when the launch ends, or a bounded time after the last abort.
"""

import asyncio

import structlog

from infctl.domain.errors import StoreError
from infctl.domain.request.abort_check import ALARM_AFTER, MAX_LATENCY_SAMPLES, AbortLatency, Excess, have_all_advanced
from infctl.ports.store import Store
from infctl.store.codec import BadRecord, decode
from infctl.store.records.gateways import GatewayRecord
from infctl_daemon.gateway.context import GatewayContext
from infctl_daemon.gateway.journal.records import RecordPublisher
from infctl_daemon.gateway.metrics import CANCEL_TO_IDLE, WASTED
from infctl_daemon.gateway.routing.engine_client import EngineClient
from infctl_daemon.gateway.routing.table import RoutingTable
from infctl_daemon.gateway.telemetry.latency import LatencyTracker

log = structlog.get_logger()
POLL_INTERVAL = 0.1
POLL_TIMEOUT = 1.0
MAX_POLL_SECONDS = 4 * ALARM_AFTER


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
        self._abort_times: dict[str, list[float]] = {}
        self._tasks: dict[str, asyncio.Task[None]] = {}
        self.times = AbortLatency()
        self.orphans = 0

    def stats(self) -> dict[str, float]:
        return {
            **self.times.summary(),
            "orphan_alarms": self.orphans,
            "open": sum(map(len, self._abort_times.values())),
        }

    def aborted(self, launch: str) -> None:
        """Record an abort, and start polling the launch."""
        times = self._abort_times.setdefault(launch, [])
        if len(times) < MAX_LATENCY_SAMPLES:
            times.append(self._context.now())
        if launch not in self._tasks:
            task = asyncio.get_running_loop().create_task(self._poll(launch), name=f"idle check {launch}")
            self._tasks[launch] = task
            task.add_done_callback(lambda _: self._tasks.pop(launch, None))

    async def forgotten(self, launch: str, timeout: float) -> bool:
        """Return whether the engine drops all requests aborted so far within `timeout` seconds."""
        started = self._context.now()
        while (times := self._abort_times.get(launch)) and times[0] <= started:
            if self._context.now() - started > timeout:
                return False
            await asyncio.sleep(POLL_INTERVAL)
        return True

    async def _poll(self, launch: str) -> None:
        excess = Excess()
        first_timestamps: tuple[float, ...] = ()  # of the first poll after the `timed_aborts`
        timed_aborts = 0
        try:
            while self._abort_times.get(launch) and self._table.record(launch) and self._table.fault_of(launch) is None:
                if self._context.now() - self._abort_times[launch][-1] > MAX_POLL_SECONDS:
                    return
                aborts_before_poll = len(self._abort_times[launch])
                reading = await self._count_requests(launch)
                if reading is not None:
                    requests, timestamps = reading
                    claimed = self._table.load.get(launch, 0)
                    if requests > claimed:
                        claimed += await self._count_peer_streams(launch)
                    if have_all_advanced(first_timestamps, timestamps) and requests <= claimed:
                        self._record_idle(launch, timed_aborts)
                        first_timestamps = ()
                    if not first_timestamps:
                        first_timestamps = timestamps
                        timed_aborts = aborts_before_poll
                    excess, alarm = excess.step(requests, claimed, self._context.now())
                    if alarm:
                        self._report_orphans(launch, requests, claimed)
                await asyncio.sleep(POLL_INTERVAL)
        finally:
            self._abort_times.pop(launch, None)

    def _record_idle(self, launch: str, aborts: int) -> None:
        """Measure and forget the launch's oldest `aborts`, which have taken effect."""
        now = self._context.now()
        step = self._latency.step(launch)
        for aborted_at in self._abort_times[launch][:aborts]:
            self.times.add(now - aborted_at)
            self._context.metrics.add(CANCEL_TO_IDLE, now - aborted_at)
            if step:
                self._context.metrics.count(WASTED, by=int((now - aborted_at) / step))
        del self._abort_times[launch][:aborts]

    async def _count_requests(self, launch: str) -> tuple[int, tuple[float, ...]] | None:
        """Return the engine's running and waiting requests and its schedulers' timestamps, or None on an error."""
        loads = await self._engines.loads(launch, POLL_TIMEOUT)
        if not loads:
            return None
        requests = sum(load.num_running_reqs + load.num_waiting_reqs for load in loads)
        return requests, tuple(load.timestamp for load in loads)

    async def _count_peer_streams(self, launch: str) -> int:
        """Return the other gateways' streams on the launch; a huge number if etcd fails, to avoid a false alarm."""
        try:
            gateways = await self._store.range(self._context.keys.gateways)
        except StoreError:
            return 1 << 30
        claimed = 0
        for kv in gateways.kvs:
            try:
                record = decode(GatewayRecord, kv.value)
            except BadRecord:
                continue
            if record.gateway != self._context.name and launch in record.launches:
                claimed += record.launches[launch].streams
        return claimed

    def _report_orphans(self, launch: str, requests: int, claimed: int) -> None:
        self.orphans += 1
        record = self._table.record(launch)
        message = f"its engine has {requests} requests, but the gateways account for {claimed}"
        fields = {"requests": requests, "claimed": claimed}
        self._records.announce("worker.orphans", f"group/{record.group if record else ''}", launch, message, fields)
        log.warning("worker.orphans", launch=launch, **fields)
