"""Holds new requests and takeovers while their model has no worker and a launch is on its way (ADR 23).

A request that lost its workers while it was prepared also waits here, whether or not its pool waits for launches.
They wait unprepared, because only an engine can render a chat. Invariants: the queue holds no more than the launch will
admit; a streaming client is never left in silence for longer than the keep-alive interval.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import sys
from dataclasses import dataclass, field

import structlog
from aiohttp import web
from aiohttp.typedefs import Handler

from infctl.domain.ids import request_of
from infctl.domain.request.events import ErrorType
from infctl.domain.request.launch_wait import Forecast, Prospect, why_not_wait
from infctl.domain.routing.fair_queue import FairQueue, Waiter
from infctl.domain.routing.shedding import Excess, choose_to_shed
from infctl_daemon.gateway.context import GatewayContext
from infctl_daemon.gateway.cors import cors_headers
from infctl_daemon.gateway.delivery.response_writer import BLANK
from infctl_daemon.gateway.delivery.sse_response import OPEN_RESPONSE, UNBUFFERED, SseResponse
from infctl_daemon.gateway.errors import INTERNAL_ERROR, ClientError
from infctl_daemon.gateway.protocols.registry import APIS
from infctl_daemon.gateway.request.context import BODY, REQUEST_ID, context_of
from infctl_daemon.gateway.routing.table import RoutingTable
from infctl_daemon.gateway.scheduler.admission import Admission
from infctl_daemon.gateway.scheduler.launch_watch import LaunchWatch
from infctl_daemon.gateway.streams.registry import StreamRegistry

log = structlog.get_logger()
POLL_SECONDS = 0.1  # negligible beside the launch that requests wait for
UNKNOWN_SECONDS = 30.0  # as long as a stream looks for a replacement
BYTES_PER_TOKEN = 4  # typical of English text
_REPLACEMENT = Forecast(
    Prospect.UNKNOWN, "its workers were lost, and none has replaced them", max_wait=math.inf, capacity=sys.maxsize
)
_API_BY_PATH = {api.path: api for api in APIS.values()}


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
        is_new = BODY in request  # otherwise a reconnect
        tokens = len(request.get(BODY, b"")) // BYTES_PER_TOKEN
        waiter = Waiter(caller.tenant, choices, tokens, max(1, tokens), now)
        # with an idempotency key, the response and its headers may turn out to be another request's
        sends_keep_alives = stream and not (is_new and caller.options.key) and request.version >= (1, 1)
        entry = _Entry(asyncio.get_running_loop().create_future(), deadline, lost_at or now, lost_at is not None)
        self._join(model, waiter, entry)
        try:
            if sends_keep_alives and not is_new:
                await _send_keep_alive(request, self.context)  # the SDK waits only 10 s for these headers
            while not (await asyncio.wait([entry.result], timeout=self.keep_alive))[0]:
                if sends_keep_alives:
                    await _send_keep_alive(request, self.context)
        finally:
            self._release(model, waiter, None)
        if (refusal := entry.result.result()) is not None:
            raise refusal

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


async def _send_keep_alive(request: web.Request, context: GatewayContext) -> None:
    """The first one begins the response. Raises ConnectionError."""
    if OPEN_RESPONSE not in request:
        stored_id = request.match_info.get("id", "")
        request[REQUEST_ID] = request_of(stored_id) or stored_id or context.make_request_id()
        headers = {"x-infctl-request-id": request[REQUEST_ID], "content-type": "text/event-stream", **UNBUFFERED}
        request[OPEN_RESPONSE] = SseResponse(request, headers | cors_headers(request))
        await request[OPEN_RESPONSE].prepare(request)
    api = _API_BY_PATH.get(request.path)
    await request[OPEN_RESPONSE].write(api.keep_alive if api and api.keep_alive else BLANK)


@web.middleware
async def errors_as_events(request: web.Request, handler: Handler) -> web.StreamResponse:
    """Send an error as an event if the response began while the request waited."""
    try:
        return await handler(request)
    except Exception as error:
        if OPEN_RESPONSE not in request:
            raise
        response: SseResponse = request[OPEN_RESPONSE]
        if not isinstance(error, ClientError | ConnectionError):
            log.exception("request.failed", path=request.path)
        if request.path not in _API_BY_PATH:
            # After a reconnect, an error event would mean that the stream has ended. The next try gets a status.
            if request.transport is not None:
                request.transport.abort()
            return response
        failure = error if isinstance(error, ClientError) else ClientError(ErrorType.INTERNAL, INTERNAL_ERROR)
        with contextlib.suppress(ConnectionError):
            await response.write_eof(_API_BY_PATH[request.path].error_event(failure))
        return response
