"""Learns from the node daemons how long prefill workers took to publish prompts to the KV store.

Publishing runs beside the transfer and may outlast the request. Nothing waits for it.
"""

import asyncio
from dataclasses import dataclass, field

from infctl_daemon.gateway.context import GatewayContext
from infctl_daemon.gateway.journal.records import RecordPublisher
from infctl_daemon.gateway.routing.daemon_probe import DaemonProbe
from infctl_daemon.gateway.routing.table import RoutingTable
from infctl_daemon.gateway.streams.history import AttemptRecord
from infctl_daemon.gateway.streams.registry import StreamObserver, StreamRegistry
from infctl_daemon.gateway.streams.stream import Stream
from infctl_daemon.gateway.telemetry.tracer import Tracer
from infctl_engine.publish_times import MAX_REQUESTS

POLL_SECONDS = 0.25  # seconds between two polls of a daemon, for all requests of a launch together
TIMEOUT = 10.0  # a prompt without new blocks is never reported


@dataclass(eq=False)
class PublishWatcher(StreamObserver):
    """Polls a prefill worker's daemon while a prompt of ours may still be on its way to the store."""

    context: GatewayContext
    table: RoutingTable
    daemons: DaemonProbe
    registry: StreamRegistry
    records: RecordPublisher
    tracer: Tracer | None
    _waiting: dict[str, dict[str, tuple[Stream, AttemptRecord, float]]] = field(default_factory=dict)  # launch, rid

    def first_token(self, stream: Stream) -> None:
        transfer = stream.placement.transfer
        if transfer is None or not transfer.shared:
            return
        if (waiting := self._waiting.get(transfer.source)) is None:
            waiting = self._waiting[transfer.source] = {}
            self.context.spawn(self._poll(transfer.source))
        waiting[stream.placement.rid] = stream, stream.history.attempts[-1], self.context.now() + TIMEOUT
        if len(waiting) > MAX_REQUESTS:
            del waiting[next(iter(waiting))]

    async def _poll(self, launch: str) -> None:
        waiting = self._waiting[launch]
        while waiting and (record := self.table.record(launch)) is not None:
            polled_at = self.context.now()
            times = await self.daemons.published(record, self.table.api_key(launch), TIMEOUT)
            for rid, (stream, attempt, deadline) in list(waiting.items()):
                if rid in times:
                    self._on_published(stream, attempt, times[rid])
                if rid in times or polled_at > deadline:
                    del waiting[rid]
            await asyncio.sleep(POLL_SECONDS)
        del self._waiting[launch]

    def _on_published(self, stream: Stream, attempt: AttemptRecord, seconds: float) -> None:
        assert attempt.transfer is not None
        attempt.transfer.publish_seconds = seconds
        if self.registry.streams.get(stream.id) is stream:
            self.records.state_changed(stream)
        elif self.tracer is not None:
            self.tracer.published(stream, attempt.epoch)
