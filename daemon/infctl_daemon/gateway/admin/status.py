"""The status of a gateway, as the admin port serves it and as `gateways/<name>` in etcd holds it."""

import asyncio
import contextlib
import os
from dataclasses import dataclass, field
from typing import Any

from infctl import __version__
from infctl.domain.ids import base32
from infctl.store import stamp
from infctl.store.codec import encode
from infctl.store.gateway_workers import merge_stats
from infctl.store.records.gateways import GatewayRecord
from infctl_daemon.gateway.admin.abort_check import AbortCheck
from infctl_daemon.gateway.context import GatewayContext
from infctl_daemon.gateway.journal.compaction import Compactor
from infctl_daemon.gateway.journal.leases import HeldLease, RotatingLease
from infctl_daemon.gateway.journal.writer import JournalWriter
from infctl_daemon.gateway.routing.circuit_breakers import CircuitBreakers
from infctl_daemon.gateway.routing.watcher import RoutingWatcher
from infctl_daemon.gateway.scheduler.blame.failover import Failover
from infctl_daemon.gateway.scheduler.blame.isolation import Isolation
from infctl_daemon.gateway.scheduler.moves.prefill_queue import PrefillQueue
from infctl_daemon.gateway.scheduler.peer_state import PeerState
from infctl_daemon.gateway.scheduler.queues.admission import Admission
from infctl_daemon.gateway.scheduler.queues.model_demand import ModelDemand
from infctl_daemon.gateway.server.readiness import store_state
from infctl_daemon.gateway.streams.registry import StreamRegistry
from infctl_daemon.gateway.telemetry.load_report import LoadReport
from infctl_daemon.gateway.telemetry.usage import UsageMeter
from infctl_daemon.runtime.connection_limiter import ConnectionLimiter
from infctl_daemon.runtime.server_tls import ServerTls

PUBLISH_SECONDS = 2.0  # each report is a write to etcd that every gateway reads; load changes little meanwhile
MIN_PUBLISH_SECONDS = 0.1  # the shortest interval


@dataclass(eq=False)
class GatewayStatus:
    """`clients` limits the client port; `lease` is the gateway's own. `tls` has the certificate to publish."""

    context: GatewayContext
    table: RoutingWatcher
    registry: StreamRegistry
    admission: Admission
    failover: Failover
    isolation: Isolation
    prefill_queue: PrefillQueue
    breakers: CircuitBreakers
    journal: JournalWriter
    lease: HeldLease
    compactor: Compactor
    clients: ConnectionLimiter
    load: LoadReport
    aborts: AbortCheck
    usage: UsageMeter
    demand: ModelDemand
    etcd_writer: JournalWriter
    journal_lease: RotatingLease
    tls: ServerTls | None = None
    start_problem: str = ""
    _incarnation: str = field(default_factory=lambda: base32(os.urandom(5), 8))
    _started_at: str = ""

    def document(self) -> dict[str, Any]:
        """Return the body of `/v1/status`."""
        table = self.table
        journal = self.journal
        return {
            "gateway": self.context.name,
            "streams": len(self.registry.streams),
            "gateways": table.cluster_load.peer_load.gateways,
            "routable": sorted(endpoint.launch for endpoint in table.endpoints()),
            "connections": {"open": self.clients.open, "refused": self.clients.refused},
            **self._stats(),
            "resting": self.breakers.stats(),
            "journal": {"lag": journal.lag, "written": journal.written, "dropped": journal.dropped},
            "in_doubt": sorted(launch for launch, _ in table.unverified.items()),
            "store": store_state(table),
            "from_snapshot": table.source == "snapshot",
            "snapshot_revision": table.revision,
        }

    def recovery_stats(self) -> dict[str, Any]:
        return merge_stats([self.failover.replays.stats(), self.isolation.stats(), self.prefill_queue.stats()])

    def _stats(self) -> dict[str, Any]:
        return {
            "counters": dict(self.context.counters),
            "admission": self.admission.stats(),
            "recovery": self.recovery_stats(),
            "quarantined": self.table.quarantined(),
            "own_trouble": self.context.trouble,
            "history_trouble": self.usage.history.problem if self.usage.history else "",
            "history_behind": self.usage.history is not None and self.usage.history.is_behind,
            "access_log_trouble": self.usage.access_log.problem if self.usage.access_log else "",
        }

    async def publish(self, peers: PeerState) -> None:
        """Keep the etcd record fresh. A changed endpoint is acknowledged at once, because drains wait for that."""
        table = self.table
        self._started_at = stamp.now_text()
        while True:
            table.publish_requested.clear()
            peers.refresh()
            self.report()
            await asyncio.sleep(MIN_PUBLISH_SECONDS)
            with contextlib.suppress(TimeoutError):
                # `wait_for` would swallow a cancellation that coincides with the event
                async with asyncio.timeout(PUBLISH_SECONDS - MIN_PUBLISH_SECONDS if self.lease.id else 0.0):
                    await table.publish_requested.wait()

    def report(self) -> None:
        """Queue a write of the etcd record."""
        context = self.context
        table = self.table
        if self.tls:
            self.tls.refresh()  # or a renewal would show only after the next connection
        record = GatewayRecord(
            gateway=context.name,
            incarnation=self._incarnation,
            url=context.url,
            certificate=self.tls.certificate if self.tls else "",
            peer=context.peer,
            loopback=context.loopback,
            version=__version__,
            streams=len(self.registry.streams),
            snapshot_revision=table.revision,
            snapshot_age_ms=round((context.now() - table.fresh_at) * 1000.0, 1),
            endpoints_revision=table.endpoints_revision,
            queued=self.admission.stats()["waiting"],
            open_requests=context.open_requests,
            open_migrations=context.open_migrations,
            queued_by_model=self.admission.queued_by_model(),
            demands={model: list(rows) for model, rows in self.admission.slot_queue.slots.demands().items()},
            refused_per_s=self.admission.refused_per_s(),
            model_use=self.demand.report(),
            sends_probes=not context.drained and not context.replaced_by,
            reads_split_records=True,
            drained=context.drained,
            reads_drain_grace=True,
            start_problem=self.start_problem,
            replaced_by=context.replaced_by,
            worker_of=context.worker_of,
            launches=self.load.loads(),
            recoveries=list(context.recoveries),
            poison=self.failover.suspects.count_by_model(),
            crash_loads=dict(self.failover.crash_loads),
            avoided=self.load.list_avoided(),
            unregistered=sorted(table.list_unregistered()),
            conversations=self.load.conversations.take_report(),
            problems=self.load.list_problems(),
            usage=self.usage.list_recent(),
            started_at=self._started_at,
            updated_at=stamp.now_text(),
            stats={
                "admin": context.admin,
                "compacts": self.compactor.compacts,
                "journal_lag": self.journal.lag,
                "request_store": context.valkey_url,
                "request_store_available": self.journal.available and bool(self.journal_lease.id),
                "cancel_to_idle": self.aborts.stats(),
                **self._stats(),
            },
        )
        self.etcd_writer.put(context.keys.gateway(context.name), encode(record), self.lease.current)
