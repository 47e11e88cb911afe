"""Quarantines workers that break connections or stall: new work stops at once, and their daemon is told soon after.

A quarantine ends when the heartbeat advances again. If the error is the gateway's own, or half of four or more groups
fail together (R6), no worker is quarantined, reported or has its circuit opened. One that we cannot reach is only the
last resort until it answers.
"""

import asyncio
from collections.abc import Awaitable, Callable

import structlog

from infctl.domain.backoff import backoff
from infctl.domain.request.events import OWN_BREAKS, Break
from infctl.domain.routing.health.partition import SIMULTANEOUS_SECONDS, PartitionDetector
from infctl.store import stamp
from infctl_daemon.gateway.context import GatewayContext
from infctl_daemon.gateway.journal.records import RecordPublisher
from infctl_daemon.gateway.routing.circuit_breakers import CircuitBreakers
from infctl_daemon.gateway.routing.watcher import RoutingWatcher
from infctl_daemon.gateway.upstream.connect_error import OwnTrouble

log = structlog.get_logger()
FIRST_POLL_SECONDS = 0.05  # after a mere reset of all connections, every stream waits for this poll
FIRST_CHECK_SECONDS = 0.5  # of a quarantined worker; half of the time that its streams wait for a fault notice
MAX_POLL_SECONDS = 2.0  # bounds how long a worker that has recovered stays unused


class Quarantine:
    """Receives each failed connection and each stall."""

    def __init__(
        self,
        context: GatewayContext,
        table: RoutingWatcher,
        breakers: CircuitBreakers,
        records: RecordPublisher,
        heartbeat: Callable[[str, float], Awaitable[float | None]],
        on_recovered: Callable[[str], None] = lambda launch: None,
    ) -> None:
        self._context = context
        self._table = table
        self._breakers = breakers
        self._records = records
        self._heartbeat = heartbeat
        self._on_recovered = on_recovered
        self._network = PartitionDetector()
        self._unreported: set[str] = set()  # just quarantined, not yet reported

    def on_failure(self, launch: str, kind: Break, why: str) -> bool:
        """Handle a failed connection. Return True if this gateway is to blame rather than the worker."""
        table = self._table
        if kind in OWN_BREAKS:
            self._context.note_trouble(why)
            if kind is Break.UNREACHABLE:
                self._mark_unreachable(launch)
            return True
        if table.fault_of(launch) is not None:
            return False
        if kind is not Break.UNAUTHORIZED and self._suspect_own_network(launch):
            self._mark_unreachable(launch)
            return True
        if table.quarantine(launch, f"{kind}: {why}"):
            self._unreported.add(launch)
            asyncio.get_running_loop().call_later(
                SIMULTANEOUS_SECONDS, self._report_worker, launch, kind, why, stamp.now_ms()
            )
            self._context.spawn(self._release_when_alive(launch, f"{kind}: {why}"))
        return False

    def frozen(self, launch: str, why: str) -> None:
        """Make a stalled launch the last resort until its heartbeat advances, and tell its daemon."""
        if not self._table.health_of(launch).is_unreachable and self._table.quarantine(launch, why, silent=True):
            self._records.suspicion(launch, Break.FROZEN, why, stamp.now_ms())
            self._context.spawn(self._release_when_alive(launch, why))

    def _suspect_own_network(self, launch: str) -> bool:
        """Return whether our network is at fault, and if so release the launches that were just quarantined."""
        if (record := self._table.record(launch)) is None:
            return False
        now = self._context.now()
        before = self._network
        self._network = before.record_failure(record.group, now, self._table.hosts())
        if not self._network.holds(now):
            return False
        if not before.holds(now):
            self._context.counters["network_held"] += 1
            log.warning(
                "connections.broke",
                groups=sorted(self._network.recent_failures),
                why="suspecting this gateway's network: no worker is blamed",
            )
            unreported = self._unreported
            self._unreported = set()
            for quarantined in unreported:
                self._breakers.succeeded(quarantined)
                self._mark_unreachable(quarantined)
                self._table.release(quarantined)
        return True

    def _mark_unreachable(self, launch: str) -> None:
        if self._table.set_unreachable(launch, True):
            self._context.spawn(self._poll_until_reachable(launch))

    async def _poll_until_reachable(self, launch: str) -> None:
        delays = backoff(FIRST_POLL_SECONDS, MAX_POLL_SECONDS)
        while self._table.health_of(launch).is_unreachable:
            await asyncio.sleep(next(delays))
            if await self._poll(launch) is not None:
                self._table.set_unreachable(launch, False)

    async def _poll(self, launch: str) -> float | None:
        try:
            return await self._heartbeat(launch, self._context.limits.probe)
        except OwnTrouble:
            return None

    def _report_worker(self, launch: str, kind: Break, why: str, at_ms: float) -> None:
        """Report the worker, unless its failure turned out to be our network's."""
        if launch in self._unreported:
            self._unreported.discard(launch)
            if self._table.fault_of(launch) is None:  # otherwise it is already known
                self._records.suspicion(launch, kind, why, at_ms)

    async def _release_when_alive(self, launch: str, why: str) -> None:
        """Release the launch once its heartbeat advances, if `why` is still the reason for its quarantine.

        While it does not answer, ask its daemon why. Without the cause, a poison request would move on like any other.
        """
        delays = backoff(FIRST_CHECK_SECONDS, MAX_POLL_SECONDS)
        while self._table.health_of(launch).quarantine == why:
            await asyncio.sleep(next(delays))
            first_heartbeat = await self._poll(launch)
            if first_heartbeat is None:
                if self._table.fault_of(launch) is None:
                    self._context.spawn(self._table.fetch_fault(launch, self._context.limits.probe))
                continue
            await asyncio.sleep(1.5)  # an idle scheduler refreshes its heartbeat about once a second
            second_heartbeat = await self._poll(launch)
            if second_heartbeat is not None and second_heartbeat != first_heartbeat:
                self._table.release(launch, why)
                self._on_recovered(launch)
                return
