"""Fits the wait for a slot to each API key's clients: patient ones may wait on, and impatient ones start in time.

Invariants: hang-ups change only the order among the requests of their own key. What was learned goes with the key's
last stream. The rules are in `domain.routing.queues.patience`.
"""

import asyncio
import math
import time
from collections.abc import Mapping
from dataclasses import dataclass, field

from infctl.domain.ids import FIRST
from infctl.domain.request import events as ev
from infctl.domain.request.machine import CLIENT_GONE
from infctl.domain.routing.queues.patience import HangUp, Patience
from infctl.domain.routing.tenant import Tenant
from infctl_daemon.gateway.context import GatewayContext
from infctl_daemon.gateway.routing.table import RoutingTable
from infctl_daemon.gateway.scheduler.queues.slot_queue import SlotQueue
from infctl_daemon.gateway.streams.registry import StreamObserver, StreamRegistry
from infctl_daemon.gateway.streams.stream import Stream

CHECKS_PER_TIMEOUT = 10  # of `limits.noProgressSeconds`; each check looks at every stream
_Client = tuple[str, Tenant]  # a key's requests for one model


@dataclass(eq=False)
class QueueWatch(StreamObserver):
    """It observes after the dispatcher."""

    context: GatewayContext
    table: RoutingTable
    registry: StreamRegistry
    slot_queue: SlotQueue
    _patience: dict[_Client, Patience] = field(default_factory=dict)
    _served: set[_Client] = field(default_factory=set)  # since the last check

    async def run(self) -> None:
        """Tell waiting streams from time to time that their queue has advanced.

        A wait behind the requests of the same key is no lack of progress, as long as these are served.
        """
        while True:
            await asyncio.sleep(self.context.limits.no_progress / CHECKS_PER_TIMEOUT)
            streams = list(self.registry.streams.values())
            served = self._served
            self._served = set()
            youngest: dict[str, float] = {}  # by launch: the seconds since it got the last stream that decodes
            for stream in streams:
                if stream.decoding:
                    served.add(_client_of(stream))
                    launch = stream.placement.launch
                    youngest[launch] = min(youngest.get(launch, math.inf), stream.seconds_since_dispatch())
            for stream in streams:
                if _client_of(stream) in served and (self.slot_queue.has(stream) or _is_next(stream, youngest)):
                    stream.feed(ev.QueueAdvanced())

    def limit_wait(self, oldest: Stream) -> float:
        """Return the seconds of waiting after which requests are overtaken, in the line that begins with `oldest`."""
        patience = self._patience.get(_client_of(oldest))
        mean = self.table.mean_streams[oldest.job.request.model]
        if patience is None or not mean.samples:
            return math.inf
        return patience.limit_wait(_age_of(oldest), mean.seconds, self.context.now())

    def announced(self, stream: Stream, event: ev.Announce) -> None:
        if event.kind != "stream.cancelled" or stream.error != CLIENT_GONE or stream.caller.pin or stream.state.lost:
            return
        client = _client_of(stream)
        seconds = _age_of(stream)
        waited = seconds - (stream.seconds_since_dispatch() if stream.placement.launch else 0.0)
        hang_up = HangUp(seconds, waited, has_output=bool(stream.tokens) and not stream.state.restartable)
        self._patience[client] = self._patience.get(client, Patience()).add_hang_up(hang_up, self.context.now())

    def closed(self, stream: Stream) -> None:
        client = _client_of(stream)
        if not self.slot_queue.slots.has_streams(*client):
            self._patience.pop(client, None)
        elif stream.finish_reason:
            self._served.add(client)
            seconds = _age_of(stream) if stream.state.epoch == FIRST and not stream.state.detached else 0.0
            self._patience[client] = self._patience.get(client, Patience()).add_finish(seconds)


def _client_of(stream: Stream) -> _Client:
    return stream.job.request.model, stream.caller.tenant


def _is_next(stream: Stream, youngest: Mapping[str, float]) -> bool:
    """Check whether the stream waits in an engine that is busy with earlier ones. One that is overtaken may be lost."""
    if stream.attempt is None or not stream.attempt.silent:
        return False
    return stream.seconds_since_dispatch() < youngest.get(stream.placement.launch, 0.0)


def _age_of(stream: Stream) -> float:
    return time.time() - stream.started_ms / 1000.0
