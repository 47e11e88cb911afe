"""Fits the wait for a slot to each API key's clients: patient ones may wait on, and impatient ones are refused early.

Invariants: a key's hang-ups get only its own requests refused. Its first waiting request is never refused, so that no
slot stays empty. What was learned goes with the key's last stream. The rules are in `domain.routing.queues.patience`.
"""

import asyncio
import math
import time
from collections.abc import Mapping
from dataclasses import dataclass, field

from infctl.domain.ids import FIRST
from infctl.domain.model import Role
from infctl.domain.request import events as ev
from infctl.domain.request.machine import CLIENT_GONE
from infctl.domain.routing.queues.admission import MAX_RETRY_AFTER_SECONDS, QueueKey, QueueRejection
from infctl.domain.routing.queues.fair_queue import Tenant
from infctl.domain.routing.queues.patience import HangUp, Patience, longest_wait
from infctl.domain.routing.selection import NoRoute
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

    def find_refusal(self, key: QueueKey, tenant: Tenant) -> QueueRejection | None:
        """Return why a new request should not wait."""
        patience = self._patience.get((key.model, tenant))
        if patience is None or (timeout := patience.timeout(self.context.now())) == math.inf or key.pin:
            return None
        if self.slot_queue.find_oldest(key.model, tenant) is None:
            return None
        excess = self._estimate_wait(key, tenant, patience) - self._limit_wait(key.model, timeout)
        if excess <= 0:
            return None
        return QueueRejection(_explain(timeout), min(MAX_RETRY_AFTER_SECONDS, math.ceil(excess)))

    def announced(self, stream: Stream, event: ev.Announce) -> None:
        if event.kind != "stream.cancelled" or stream.error != CLIENT_GONE or stream.caller.pin or stream.state.lost:
            return
        model, tenant = client = _client_of(stream)
        if (oldest := self.slot_queue.find_oldest(model, tenant)) is None:
            return
        seconds = _age_of(stream)
        waited = seconds - (stream.seconds_since_dispatch() if stream.placement.launch else 0.0)
        has_output = bool(stream.tokens) and not stream.state.restartable
        hang_up = HangUp(seconds, waited, has_output, _age_of(oldest), self._count_running(model))
        before = self._patience.get(client, Patience())
        patience = self._patience[client] = before.add_hang_up(hang_up, self.context.now())
        if patience != before and patience.timeout(self.context.now()) < math.inf:
            self.context.call_soon(self._shed_late_requests, model, tenant, patience)

    def closed(self, stream: Stream) -> None:
        client = _client_of(stream)
        if not self.slot_queue.slots.has_streams(*client):
            self._patience.pop(client, None)
        elif stream.finish_reason:
            self._served.add(client)
            seconds = _age_of(stream) if stream.state.epoch == FIRST and not stream.state.detached else 0.0
            self._patience[client] = self._patience.get(client, Patience()).add_finish(seconds)

    def _shed_late_requests(self, model: str, tenant: Tenant, patience: Patience) -> None:
        """Refuse those that would start too late, or they would take the engines for the length of a timeout."""
        if not (waiting := self.slot_queue.list_waiting(model, tenant)):
            return
        timeout = patience.timeout(self.context.now())
        limit = self._limit_wait(model, timeout)
        seconds_each = self._estimate_wait(QueueKey(model), tenant, patience) / len(waiting)
        requests_ahead = 0
        for stream in waiting[:-1]:
            starts_in_time = _age_of(stream) + requests_ahead * seconds_each <= limit
            if starts_in_time or not self.slot_queue.refuse(stream, _explain(timeout)):
                requests_ahead += 1

    def _estimate_wait(self, key: QueueKey, tenant: Tenant, patience: Patience) -> float:
        """Return 0 until a stream has finished. At the start of a burst, fewer are running than the pool can run."""
        mean = self.table.mean_streams[key.model]
        running = max(1, patience.running, self._count_running(key.model))
        return self.slot_queue.ahead(key, tenant, only_for_slot=True) * mean.seconds / running if mean.samples else 0.0

    def _limit_wait(self, model: str, timeout: float) -> float:
        mean = self.table.mean_streams[model]
        return longest_wait(timeout, mean.seconds) if mean.samples else math.inf

    def _count_running(self, model: str) -> int:
        serving = self.table.candidates().serving(model)
        endpoints = [] if isinstance(serving, NoRoute) else serving
        decoders = (endpoint for endpoint in endpoints if endpoint.role is not Role.PREFILL)
        return sum(min(endpoint.max_running, self.table.load.get(endpoint.launch, 0)) for endpoint in decoders)


def _client_of(stream: Stream) -> _Client:
    return stream.job.request.model, stream.caller.tenant


def _is_next(stream: Stream, youngest: Mapping[str, float]) -> bool:
    """Check whether the stream waits in an engine that is busy with earlier ones. One that is overtaken may be lost."""
    if stream.attempt is None or not stream.attempt.silent:
        return False
    return stream.seconds_since_dispatch() < youngest.get(stream.placement.launch, 0.0)


def _age_of(stream: Stream) -> float:
    return time.time() - stream.started_ms / 1000.0


def _explain(timeout: float) -> str:
    return (
        f"clients of this API key hang up after {timeout:.0f} s, and the queue is too long for that; "
        "retry later, or raise the client's timeout"
    )
