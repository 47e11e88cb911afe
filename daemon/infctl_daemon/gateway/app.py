"""The life of a gateway: its ports open, its background tasks run, and it hands over or stops."""

import asyncio
import contextlib
import socket
from collections.abc import Callable, Coroutine, Sequence
from functools import partial
from typing import Any

import structlog

from infctl.domain.errors import Conflict, NotReady, StoreError
from infctl.domain.model import EndpointState, Limits
from infctl.domain.routing.queues.admission import AdmissionLimits
from infctl.ports.store import Compare, Delete, Store
from infctl_daemon.gateway.admin.status import PUBLISH_SECONDS
from infctl_daemon.gateway.cli import GatewaySettings
from infctl_daemon.gateway.components import Components
from infctl_daemon.gateway.context import replaced_name
from infctl_daemon.gateway.handover import Address, Offer, Predecessor, Released, open_ports
from infctl_daemon.gateway.history.events import remember_events
from infctl_daemon.gateway.journal.leases import RotatingLease
from infctl_daemon.gateway.listening import log_listening
from infctl_daemon.gateway.routing.snapshot import SnapshotWriter
from infctl_daemon.gateway.shutdown import DRAIN, drain_streams, streams_ended
from infctl_daemon.gateway.telemetry.bystanders import BystanderMonitor
from infctl_daemon.gateway.tokenizer.cache import TokenizerCache
from infctl_daemon.runtime import log as logging
from infctl_daemon.runtime.tuning import collect_garbage

log = structlog.get_logger()
TABLE_WAIT = 30.0  # seconds that a successor waits for its routing table and a first routable group
ROUTES_WAIT = 5.0  # and then for its leases and the other groups


class Gateway(Components):
    """One gateway: `open` its ports, run its `tasks`, then `stop` and `close` it. Raises ConfigError."""

    def __init__(self, settings: GatewaySettings, store: Store, tokenizers: TokenizerCache) -> None:
        super().__init__(settings, store, tokenizers)
        self._opened = asyncio.Event()
        self._replaced = asyncio.Event()
        self.table.on_gap = self._renew_in_store

    def _renew_in_store(self) -> None:
        """A restored etcd may lack our key and leases. Those that are renewed at all would tell only much later."""
        self._peer_key.may_be_lost.set()
        self._live_lease.renew_soon()
        if self._valkey:
            self._valkey.etcd_lease.rotate()
        for lease in (self.expiring_lease, self._impact_lease, self.response_store.lease, *self._crash_handling):
            if isinstance(lease, RotatingLease):
                lease.rotate()

    def set_limits(self, limits: Limits) -> None:
        """Use new timers. Raises ConfigError."""
        self.context.set_limits(limits)
        self._lease_grace.timeout = limits.probe

    def set_bounds(self, bounds: AdmissionLimits) -> None:
        self.admission.bounds = bounds

    def set_log_level(self, level: str) -> None:
        logging.set_level(level)

    def set_start_problem(self, problem: str) -> None:
        self.status.start_problem = problem

    def set_crowded(self, crowded: bool) -> None:
        self._client_port.is_crowded = crowded

    async def _listen(self, flag: str, address: Address, inherited: Sequence[socket.socket] = ()) -> None:
        host_port = (address.host, address.port)
        context = self.context
        url = await self._ports[flag][0].open(host_port, flag, share=address.share, inherited=inherited)
        setattr(context, {"--listen": "url", "--peer": "peer", "--admin": "admin"}[flag], url)

    async def warm_up(self, routable: int) -> None:
        """Wait until we can serve as well as a predecessor that routes to `routable` groups. Raises NotReady.

        With 0, wait for whatever the table has.
        """
        leases = (self.own_lease, self._live_lease, self.expiring_lease)
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(TABLE_WAIT) as deadline:
                await self.table.ready.wait()
                while (routable or self._expects_routes()) and not self.table.endpoints():  # noqa: ASYNC110
                    await asyncio.sleep(0.05)  # a large tokenizer may still be loading
                deadline.reschedule(self.context.now() + ROUTES_WAIT)
                while len(self.table.endpoints()) < routable or not all(lease.current() for lease in leases):  # noqa: ASYNC110
                    await asyncio.sleep(0.05)
                await self._launches.wait_until_listed()
        if routable and not self.table.ready.is_set():
            message = f"no routing table after {TABLE_WAIT:g} s, so the running gateway keeps its ports"
            raise NotReady(message, hint="check the etcd endpoints and certificates")

    def _expects_routes(self) -> bool:
        return any(record.state == EndpointState.READY for record in self.table.records())

    async def open(self, predecessor: Predecessor | None = None, kept_sockets: Sequence[socket.socket] = ()) -> None:
        """Listen, on the predecessor's sockets or `kept_sockets` for clients. Raises Conflict if a port is taken."""
        addresses = {flag: address for flag, (_, address) in self._ports.items()}
        await open_ports(addresses, predecessor, self.context.name, self._listen, self.set_drained, kept_sockets)
        self._opened.set()
        log_listening(self.settings, self.context.url, self.context.admin)

    async def open_as_worker(self, connections: socket.socket, admin: socket.socket, *peer: socket.socket) -> None:
        """Start serving on the sockets that a supervisor has sent. Raises Conflict."""
        del self._ports["--admin"]  # private, so no successor needs it
        await self._admin_port.serve([admin])
        await self._listen("--peer", Address(*self.settings.peer), peer)
        await self._client_port.serve_passed(connections)
        self._opened.set()

    def list_client_descriptors(self) -> list[int]:
        return self._client_port.descriptors

    def offer(self) -> tuple[Offer, list[int]]:
        """Return what a successor may take: the sockets of every fixed port."""
        addresses = {fd: address for port, address in self._ports.values() if address.port for fd in port.descriptors}
        return Offer(list(addresses.values()), len(self.table.endpoints())), list(addresses)

    async def release(self, successor: str) -> Released:
        """Leave the ports and the name to a successor, and stay reachable for gateways and operators.

        etcd learns the new name first, so that our streams never appear to be orphans, and drains still wait for them.
        """
        context = self.context
        context.replaced_by = successor
        self._replaced.set()
        for flag, (port, address) in self._ports.items():
            port.keep_alive = False
            if address.port and port is not self._client_port:
                port.stop_accepting()
                with contextlib.suppress(Conflict):  # streams need neither port
                    await self._listen(flag, Address(address.host, 0))
        if successor == self.settings.name:
            context.name = replaced_name(context.name, context.incarnation)
            logging.bind_global(gateway_id=context.name)
        self.status.report()
        self._record_all()
        if self._valkey:
            await self.etcd_writer.drain(DRAIN)
        await self.journal.drain(DRAIN)
        self._client_port.stop_accepting()
        log.info("gateway.replaced", gateway=context.name, by=successor, streams=len(self.registry.streams))
        return Released(context.drained)

    async def finished(self) -> None:
        """Wait, after `release`, until no client can need this process any more."""
        await self._client_port.connections_closed()
        await streams_ended(self.registry)

    async def _delete_old_record(self) -> None:
        """A successor overwrites the record under our old name, unless it has another number of workers."""
        name = self.context.name
        await self._replaced.wait()
        await asyncio.sleep(PUBLISH_SECONDS)  # until it has its own, so that the gateway is never missing
        if name != self.context.name:
            key = self.context.keys.gateway(name)
            with contextlib.suppress(StoreError):  # then it goes with our lease
                await self.store.txn([Compare.held_by(key, self.own_lease.id)], [Delete(key)])

    async def _run_once_open(
        self, run: Callable[[], Coroutine[Any, Any, None]], *, until_replaced: bool = False
    ) -> None:
        """Run work that acts under the gateway's name, which may still be a predecessor's before `open`."""
        await self._opened.wait()
        async with asyncio.TaskGroup() as group:
            work = group.create_task(run())
            if until_replaced:
                await self._replaced.wait()
                work.cancel()

    def tasks(self) -> list[Coroutine[Any, Any, None]]:
        """Return the background work, which runs until it is cancelled."""
        components = (
            self.own_lease, self._live_lease, self.expiring_lease, self._impact_lease, self.journal, self.table,
            self.detector.stalls, self._lease_grace, self.token_log, self._peer_key, self.ownership,
            self._auth.api_keys, self._revoker, self._peer_state, self._peer_tls.client,
            self._engine_tls, self.kv_feeds, self.response_store, self.response_store.lease,
            *{self.budget, self._etcd_budget},
            self.renewal, self.detector.pairs, self._stragglers, self._valkey, self.migrator,
            self._turns, self._conversation_moves, self._checkpoints, self._queue_watch, self._usage,
        )  # fmt: skip
        once_per_gateway = [self._drain.run, SnapshotWriter(self.table, self._snapshot).run]
        if history := self._usage.history:
            once_per_gateway.append(partial(remember_events, self.store, self.context.keys, history))
        return [
            *(component.run() for component in components if component is not None),
            self._run_once_open(lambda: self.status.publish(self._peer_state)),
            self._run_once_open(self._intents.run),
            self._delete_old_record(),
            self._run_once_open(self._probes.run),
            *(self._run_once_open(run, until_replaced=True) for run in once_per_gateway if self.settings.worker <= 1),
            self._shedder.run(),
            collect_garbage(self.registry.streams),
            *(component.run() for component in self._crash_handling),
            self.stream_metrics.impacts.run(self._write_impact),
            BystanderMonitor(self.context, self.table, self.registry, self.prefill_queue, self.stream_metrics).run(),
        ]

    async def stop(self, grace: float) -> None:
        """Let streams finish within `grace` seconds, and hand over the rest."""
        self.context.stopping = True
        self._client_port.stop_accepting()
        await drain_streams(self.registry, self.token_log, self.journal, self.renewal, grace)
        await asyncio.gather(self.responses.drain(DRAIN / 2), self.etcd_writer.drain(DRAIN / 2))

    async def close(self) -> None:
        self.pool.close()
        for component in (self._admin_port, self._peer_port, self._client_port, self._exporter, *self._sessions):
            if component is not None:
                await component.close()
        await self._usage.close()
        if self._valkey:
            await self._valkey.close()
        self.context.recorder.close()
