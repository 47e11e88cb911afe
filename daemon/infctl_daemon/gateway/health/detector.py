"""Acts on failed connections, fault notices and stalls: first on the worker, then on its streams."""

from dataclasses import dataclass

import structlog

from infctl.domain.causes import traits
from infctl.domain.request import events as ev
from infctl.domain.request.events import OWN_BREAKS, Break
from infctl.store.records.cluster import FaultNotice
from infctl_daemon.gateway.context import GatewayContext
from infctl_daemon.gateway.health.output_stall import OutputStallDetector
from infctl_daemon.gateway.health.pair_canary import PairCanary
from infctl_daemon.gateway.health.pending_prefill import PendingPrefill
from infctl_daemon.gateway.health.quarantine import Quarantine
from infctl_daemon.gateway.health.stall_detector import StallDetector
from infctl_daemon.gateway.health.stall_handler import StallHandler
from infctl_daemon.gateway.health.transfer_stall import TransferStallDetector
from infctl_daemon.gateway.journal.ownership import OwnershipCheck
from infctl_daemon.gateway.journal.records import RecordPublisher
from infctl_daemon.gateway.metrics import BROKEN, TRANSFERS
from infctl_daemon.gateway.routing.circuit_breakers import CircuitBreakers
from infctl_daemon.gateway.routing.engine_client import EngineClient
from infctl_daemon.gateway.routing.watcher import RoutingWatcher
from infctl_daemon.gateway.scheduler.blame.failover import Failover
from infctl_daemon.gateway.scheduler.moves.migration import Migrator
from infctl_daemon.gateway.scheduler.moves.preparation import Preparation
from infctl_daemon.gateway.scheduler.moves.slice_request import SliceFailure
from infctl_daemon.gateway.scheduler.queues.admission import Admission
from infctl_daemon.gateway.scheduler.router import Router
from infctl_daemon.gateway.streams.attempt import Attempt
from infctl_daemon.gateway.streams.registry import StreamObserver, StreamRegistry
from infctl_daemon.gateway.streams.stream import Stream
from infctl_daemon.gateway.upstream.connect_error import OwnTrouble
from infctl_daemon.gateway.upstream.last_seen import LastSeen
from infctl_daemon.runtime.log import record_fields

log = structlog.get_logger()
# How an engine's exit looks. These go through the replay queue, which assigns the blame for a crash.
_EXIT_BREAKS = (Break.REFUSED, Break.EOF, Break.RESET)
_CONNECTION_BREAKS = (*_EXIT_BREAKS, *OWN_BREAKS, Break.UNAUTHORIZED)
MAX_FREE_ATTEMPTS = 16  # after this many attempts, a failure to connect counts as a migration too


@dataclass(eq=False)
class FailureDetector(StreamObserver):
    """`stalls.run()` must be running for stalls to be found."""

    context: GatewayContext
    table: RoutingWatcher
    registry: StreamRegistry
    router: Router
    admission: Admission
    failover: Failover
    breakers: CircuitBreakers
    engines: EngineClient
    records: RecordPublisher
    ownership: OwnershipCheck
    last_seen: LastSeen
    pairs: PairCanary
    migrator: Migrator

    def __post_init__(self) -> None:
        context = self.context
        table = self.table
        self._rejected_by: dict[Stream, str] = {}  # the launch, until a second one has answered
        self.prefills = PendingPrefill(self.migrator.queue.pending_prefill)
        self.quarantine = Quarantine(
            context, table, self.breakers, self.records, self._poll_heartbeat, self._on_recovered
        )
        self.stalls = StallDetector(
            context,
            self._poll_heartbeat,
            self._on_stall,
            self.last_seen.frame_at,
            table.speeds.needs_sample,
            self.migrator.on_woken,
        )
        suspects = self.failover.suspects
        self._handler = StallHandler(
            context,
            table,
            self.registry,
            self.router,
            self.migrator,
            suspects,
            self.prefills,
            self._unsent_tokens,
        )
        self._output = OutputStallDetector(
            context, table, self.last_seen, self._handler.handle, self.migrator.leave_stall
        )
        self._transfers = TransferStallDetector(context, table, self.registry, self.router)

    def attempt_failed(self, attempt: Attempt, launch: str, kind: Break, why: str) -> None:
        """Quarantine the worker before the stream is told, so that the stream does not choose it again."""
        self.context.metrics.count(BROKEN, str(kind))
        is_local_fault = kind in _CONNECTION_BREAKS and self.quarantine.on_failure(launch, kind, why)
        # A dead node may have more workers than a request has migrations, and trying them costs no prefill.
        is_unreachable = kind is Break.REFUSED and not attempt.has_connected(launch)
        is_free = is_local_fault or (is_unreachable and attempt.epoch.attempt <= MAX_FREE_ATTEMPTS)
        event = ev.AttemptBroken(attempt.epoch, launch, kind, why, spends=not is_free)
        if not is_local_fault:
            self.breakers.on_failure(launch, kind, why)
        if kind is Break.ABORTED:  # we did not send the abort, so another gateway may own the stream (R3)
            self.context.spawn(self.ownership.confirm(attempt.stream, event))
        elif kind in _EXIT_BREAKS:
            self.failover.on_failure(attempt.stream, event)
        elif kind is Break.ERROR_FRAME and self._may_try_peer(attempt.stream, launch):
            self._rejected_by[attempt.stream] = launch
            attempt.stream.feed(ev.AttemptBroken(attempt.epoch, launch, kind, why, try_peer=True))
        else:
            attempt.stream.feed(event)

    def slice_failed(self, preparation: Preparation, failure: SliceFailure) -> None:
        """Blame the worker as for an attempt. The stream pays only if it has no other."""
        launch, kind, why, spends = failure
        stream = preparation.stream
        log.info("slice.failed", stream=stream.id, launch=launch, failure_reason=str(kind))
        if kind is Break.OVERLOADED:
            self.queue_full(launch)
        if kind in _CONNECTION_BREAKS and self.quarantine.on_failure(launch, kind, why):
            spends = False  # the trouble is our own
        elif not preparation.route.prefill:  # either half of a pair may be healthy
            self.breakers.on_failure(launch, kind, why)
        if preparation.move.source.is_alive:
            may_be_cause = spends and kind is not Break.OVERLOADED
            self.migrator.on_slice_failed(
                preparation, launch, may_be_cause=may_be_cause, has_exited=kind in _EXIT_BREAKS
            )
            return
        stream.feed(ev.SliceLost(stream.state.epoch, launch, preparation.move.since))
        event = ev.AttemptBroken(stream.state.epoch, launch, kind, why, spends)
        if kind in _EXIT_BREAKS:
            self.failover.on_failure(stream, event)
        else:
            stream.feed(event)

    def _may_try_peer(self, stream: Stream, launch: str) -> bool:
        """Check whether a second worker could tell a bad request from a worker that rejects good ones."""
        is_pinned = bool(stream.caller.pin) and not stream.state.lost
        if stream.decoding or is_pinned or stream in self._rejected_by:
            return False
        route = self.router.alternative(stream, (launch, *stream.state.excluded), urgent=bool(stream.tokens))
        variant = stream.placement.revision, stream.placement.tokenizer_digest
        return route is not None and route.decoder.variant == variant

    def first_token(self, stream: Stream) -> None:
        if launch := self._rejected_by.pop(stream, ""):
            self.breakers.on_failure(launch, Break.ENGINE_FAILED, "it rejected a request that another worker accepted")

    def closed(self, stream: Stream) -> None:
        self._rejected_by.pop(stream, None)

    def attempt_succeeded(self, launch: str) -> None:
        self.breakers.succeeded(launch)

    def queue_full(self, launch: str) -> None:
        self.admission.refused_by(launch)

    def bad_receipt(self, launch: str, why: str) -> None:
        self.table.withdraw_capabilities(launch, why)

    def transfer_ended(self, prefill: str, decode: str, outcome: str) -> None:
        self.context.metrics.count(TRANSFERS, outcome)
        if outcome != "completed":
            self.pairs.transfer_failed(prefill, decode)

    def fault(self, notice: FaultNotice) -> None:
        """Fail over the streams of a launch whose daemon has reported its end."""
        streams = [attempt.stream for attempt in self.registry.attempts_on(notice.launch)]
        streams += self.migrator.on_launch_ended(notice.launch)
        fields = {**record_fields(self.table.record(notice.launch)), **record_fields(notice)}
        if not traits(notice.reason).planned:
            self.context.metrics.count(BROKEN, Break.FAULT, by=len(set(streams)))
        self.failover.on_launch_ended(notice, streams)
        log.info("fault.seen", **fields, why=notice.evidence, streams=len(streams))

    def load_changed(self, launch: str, count: int, *, freed: bool) -> None:
        if not count:
            self._output.forget(launch)
            self._transfers.forget(launch)
            self.prefills.forget(launch)
        self.stalls.streams(launch, count)

    def _unsent_tokens(self, attempt: Attempt) -> int:
        return self._output.unsent_tokens(attempt)

    def _is_behind(self) -> bool:
        """Return whether a silence may be our own, because we lack the CPU to read the frames."""
        return self.last_seen.delay > self.context.limits.stall / 2

    def _on_stall(self, launch: str, why: str, seconds: float, unreachable: float) -> None:
        if self._is_behind():
            return
        self.quarantine.frozen(launch, why)
        self._handler.handle(launch, why, seconds, unreachable)

    def _on_recovered(self, launch: str) -> None:
        self._handler.clear_blame(launch)

    async def _poll_heartbeat(self, launch: str, timeout: float) -> float | None:
        """Return the newest scheduler timestamp (by the launch's clock), or None on a timeout. Raises OwnTrouble."""
        try:
            loads = await self.engines.probe(launch, timeout)
        except OwnTrouble as trouble:
            self.quarantine.on_failure(launch, trouble.kind, str(trouble))
            if trouble.kind is Break.NO_RESOURCES:
                raise
            loads = []  # streams that are silent too must still leave for a worker that we can reach
        if launch in self.table.load:  # else nothing would forget it
            self.prefills.observe_load(launch, loads)
        self.table.prefixes.observe(launch, loads, self.context.now())
        if loads:
            self.table.observe_load(launch, kv_pressure=any(load.num_prealloc_ready_tokens for load in loads))
        if not self._is_behind():
            attempts = [attempt for attempt in self.registry.attempts_on(launch) if attempt.launch == launch]
            self._output.observe_load(launch, loads, attempts)
            self._transfers.observe_load(launch, loads)
        if loads and (record := self.table.record(launch)) is not None:
            context_length = self.registry.context_tokens(launch) / max(1, len(self.registry.attempts_on(launch)))
            self.table.speeds.observe_load(record, loads, context_length, self.context.now())
        return max(load.timestamp for load in loads) if loads else None
