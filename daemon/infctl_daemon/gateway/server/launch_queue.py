"""Holds new requests and takeovers while their model has no worker and a launch is on its way (ADR 23).

A request that lost its workers while it was prepared also waits here, whether or not its pool waits for launches.
They wait unprepared, because only an engine can render a chat. Invariant: the queue holds no more than the launch will
admit.
"""

import asyncio
import math
import sys
from dataclasses import dataclass, field

from aiohttp import web

from infctl.domain.ids import request_of
from infctl.domain.request.events import ErrorType
from infctl.domain.request.launch_wait import Forecast, Prospect, why_not_wait
from infctl.domain.routing.queues.fair_queue import FairQueue, Waiter
from infctl.domain.routing.queues.shedding import Excess, choose_to_shed
from infctl_daemon.gateway.context import GatewayContext
from infctl_daemon.gateway.delivery.early_response import EARLY_RESPONSE, EarlyResponse
from infctl_daemon.gateway.errors import ClientError
from infctl_daemon.gateway.protocols.sse import Opening
from infctl_daemon.gateway.request.context import BODY, context_of
from infctl_daemon.gateway.routing.table import RoutingTable
from infctl_daemon.gateway.scheduler.queues.admission import Admission
from infctl_daemon.gateway.scheduler.queues.launch_watch import LaunchWatch
from infctl_daemon.gateway.streams.registry import StreamRegistry

POLL_SECONDS = 0.1  # negligible beside the launch that requests wait for
UNKNOWN_SECONDS = 30.0  # as long as a stream looks for a replacement
BYTES_PER_TOKEN = 4  # typical of English text
_REPLACEMENT = Forecast(
    Prospect.UNKNOWN, "its workers were lost, and none has replaced them", max_wait=math.inf, capacity=sys.maxsize
)


@dataclass(slots=True)
class _Entry:
    """`result` is None if the request may go on. A launch was last on its way at `coming_at`."""

    result: asyncio.Future[ClientError | None]
    deadline: float
    coming_at: float
    has_lost_workers: bool


@dataclass(eq=False, kw_only=True)
class LaunchQueue:
    context: GatewayContext
    launches: LaunchWatch
    table: RoutingTable
    registry: StreamRegistry
    admission: Admission
    keep_alive: float
    _entries: dict[str, dict[Waiter, _Entry]] = field(default_factory=dict)  # by model

    def __post_init__(self) -> None:
        self._queues = self.admission.awaiting_launch

    async def wait(
        self, request: web.Request, model: str, *, stream: bool, choices: int, deadline: float, lost_at: float | None
    ) -> None:
        """Wait until the model has a worker. `lost_at`: when the request lost its own. Raises ClientError."""
        caller = context_of(request)
        now = self.context.now()
        tokens = len(request.get(BODY, b"")) // BYTES_PER_TOKEN
        waiter = Waiter(caller.tenant, choices, tokens, max(1, tokens), now)
        entry = _Entry(asyncio.get_running_loop().create_future(), deadline, lost_at or now, lost_at is not None)
        self._join(model, waiter, entry)
        try:
            if stream and EARLY_RESPONSE not in request:
                self._answer_reconnect(request)
            await asyncio.wait([entry.result])  # unlike `await`, it leaves the future alone when cancelled
        finally:
            self._release(model, waiter, None)
        if (refusal := entry.result.result()) is not None:
            raise refusal

    def _answer_reconnect(self, request: web.Request) -> None:
        """Begin the response at once, because the SDK waits only 10 s for its headers."""
        stored_id = request.match_info["id"]
        opening = Opening(request_of(stored_id) or stored_id)
        early = request[EARLY_RESPONSE] = EarlyResponse(request, self.keep_alive, None, lambda: opening)
        early.send()

    def _join(self, model: str, waiter: Waiter, entry: _Entry) -> None:
        """Raises ClientError if the request may not wait."""
        forecast = self.launches.forecast(model) or _REPLACEMENT
        since_coming = 0.0 if entry.has_lost_workers else math.inf
        until_deadline = entry.deadline - self.context.now()
        if reason := why_not_wait(forecast, waited=0.0, since_coming=since_coming, until_deadline=until_deadline):
            raise _unavailable_error(model, reason, forecast)
        if model not in self._queues:
            self._queues[model] = FairQueue()
            self._entries[model] = {}
            asyncio.get_running_loop().call_later(POLL_SECONDS, self._poll, model)
        to_shed = choose_to_shed(waiter, self._measure_excess(model, waiter, forecast), self._queues[model])
        if to_shed is None:
            raise self._refuse(model, forecast)
        for other in to_shed:
            self._release(model, other, self._refuse(model, forecast))
        self.context.counters["queued"] += 1
        self._queues[model].join(waiter)
        self._entries[model][waiter] = entry

    def _refuse(self, model: str, forecast: Forecast) -> ClientError:
        self.context.counters["refused"] += 1
        self.admission.count_refusal(model)
        message = f"too many requests already wait for {model}: {forecast}"
        return ClientError(ErrorType.OVERLOADED, message, retry_after=forecast.seconds_left)

    def _measure_excess(self, model: str, waiter: Waiter, forecast: Forecast) -> Excess:
        bounds = self.admission.bounds
        gateways = max(1, self.table.cluster_load.peer_load.gateways)
        capacity = math.ceil(forecast.capacity * (1 - bounds.for_recovery - bounds.for_interactive) / gateways)
        interrupted = sum(stream.job.request.model == model for stream in self.registry.streams.values())
        return Excess(
            requests=sum(queue.queued for queue in self._queues.values()) + 1 - bounds.queued,
            streams=interrupted + sum(other.count for other in self._entries[model]) + waiter.count - capacity,
            tokens=sum(queue.tokens for queue in self._queues.values()) + waiter.tokens - bounds.queued_tokens,
        )

    def _poll(self, model: str) -> None:
        queue = self._queues[model]
        forecast = self.launches.forecast(model)
        is_served = self.launches.has_worker(model) and not self.launches.is_giving_way(model)
        if is_served or self.context.stopping:
            while (first := queue.head()) is not None:
                queue.serve(first, first.cost)
                self._release(model, first, None)
        for waiter, entry in list(self._entries[model].items()):
            if forecast is None and not entry.has_lost_workers:  # its pool no longer waits for launches
                self._release(model, waiter, None)
            elif (error := self._find_refusal(model, waiter, entry, forecast or _REPLACEMENT)) is not None:
                self._release(model, waiter, error)
        if queue.queued:
            asyncio.get_running_loop().call_later(POLL_SECONDS, self._poll, model)
        else:
            del self._queues[model]
            del self._entries[model]

    def _find_refusal(self, model: str, waiter: Waiter, entry: _Entry, forecast: Forecast) -> ClientError | None:
        now = self.context.now()
        if now >= entry.deadline:
            return ClientError(ErrorType.DEADLINE, f"the request's deadline passed while it waited: {forecast}")
        if forecast.prospect is Prospect.COMING:
            entry.coming_at = now
        since_coming = now - entry.coming_at
        if since_coming >= UNKNOWN_SECONDS:
            return _unavailable_error(model, str(forecast), forecast)
        reason = why_not_wait(
            forecast, waited=now - waiter.arrived_at, since_coming=since_coming, until_deadline=entry.deadline - now
        )
        return _unavailable_error(model, reason, forecast) if reason else None

    def _release(self, model: str, waiter: Waiter, error: ClientError | None) -> None:
        if (entry := self._entries.get(model, {}).pop(waiter, None)) is not None:
            self._queues[model].leave(waiter)
            entry.result.set_result(error)


def _unavailable_error(model: str, reason: str, forecast: Forecast) -> ClientError:
    message = f"no ready group serves {model} now; {reason}"
    return ClientError(ErrorType.UNAVAILABLE, message, retry_after=forecast.seconds_left)
