"""Follows the status that each gateway, including this one, publishes every two seconds.

Stale reports expire within seconds, after which only local knowledge is used (`domain.routing.queues.peer_load`).
"""

import structlog

from infctl.config.host_address import within_reach
from infctl.domain.routing.queues.peer_load import PeerReport, Recovery, combine_reports
from infctl.domain.routing.queues.slots import Demand
from infctl.ports.store import Store
from infctl.store.codec import BadRecord, decode
from infctl.store.records.gateways import GatewayRecord
from infctl_daemon.gateway.context import GatewayContext
from infctl_daemon.gateway.journal.watch import Changes, follow
from infctl_daemon.gateway.routing.table import RoutingTable
from infctl_daemon.gateway.scheduler.cache.conversations import Conversations
from infctl_daemon.gateway.scheduler.queues.admission import Admission

log = structlog.get_logger()
MAX_PEERS = 1024  # 32 gateways with the most workers
LOST_PEER_SECONDS = 300.0  # for which a gateway without a record is still asked; most partitions are shorter


class PeerState:
    """Call `refresh` every few seconds, so that stale reports expire."""

    def __init__(
        self,
        context: GatewayContext,
        table: RoutingTable,
        admission: Admission,
        conversations: Conversations,
        store: Store,
    ) -> None:
        self._conversations = conversations
        self._context = context
        self._table = table
        self._admission = admission
        self._store = store
        self._reports: dict[str, PeerReport] = {}

    async def run(self) -> None:
        await follow(self._store, self._context.keys.gateways, self._clear, self._apply)

    def refresh(self) -> None:
        """Recompute the peers' load, and pass it to routing and admission."""
        since = self._context.now() - LOST_PEER_SECONDS
        self._context.lost_peers = {address: at for address, at in self._context.lost_peers.items() if at > since}
        peer_load = combine_reports(self._reports, self._context.name, self._context.now())
        self._table.update_peers(peer_load)
        self._admission.update_peers(peer_load.gateways)

    def _clear(self) -> None:
        self._reports.clear()
        self._context.sibling_peers.clear()
        self._context.other_peers.clear()
        self._context.gateways_on_etcd.clear()
        self._context.gateway_names.clear()

    def _apply(self, changes: Changes) -> None:
        for change in changes:
            self._apply_record(change.key, change.value)
        self.refresh()

    def _apply_record(self, key: str, value: bytes | None) -> None:
        name = key.removeprefix(self._context.keys.gateways)
        self._context.sibling_peers.pop(name, None)
        self._context.gateways_on_etcd.discard(name)
        self._context.gateway_names.pop(name, None)
        address = self._context.other_peers.pop(name, None)
        if value is None:
            self._reports.pop(name, None)
            if address:
                self._context.lost_peers[address] = self._context.now()
        elif name in self._reports or len(self._reports) < MAX_PEERS:
            try:
                record = decode(GatewayRecord, value)
                if not record.stats.get("request_store"):
                    self._context.gateways_on_etcd.add(name)
            except BadRecord as error:
                log.warning("store.bad_record", key=key, why=error.message)
                return
            if not record.replaced_by:
                self._context.gateway_names[name] = record.worker_of or name
            if record.worker_of and record.worker_of == self._context.worker_of and name != self._context.name:
                self._context.sibling_peers[name] = record.peer
            elif name != self._context.name and within_reach(record.peer, record.loopback, self._context.loopback):
                self._context.other_peers[name] = record.peer
            if name != self._context.name:
                self._conversations.add_reports(record.conversations)
            load = {launch: status.streams + status.preparing for launch, status in record.launches.items()}
            preparing = {launch: status.preparing for launch, status in record.launches.items() if status.preparing}
            demands = {model: [Demand(*row) for row in rows] for model, rows in record.demands.items()}
            recoveries = [Recovery(*row) for row in record.recoveries]
            self._reports[name] = PeerReport(
                self._context.now(),
                load | record.crash_loads,
                demands,
                record.queued_by_model,
                preparing,
                recoveries,
                {model: use.tokens_left for model, use in (record.model_use or {}).items()},
            )
