"""The one loop that prepares a request again: for another variant, a renamed model, or the next worker.

Invariant: a request that loses its workers while it is prepared has the time and the tries of a stream that loses its
worker. So a chat, which a worker must render, fares like a completion.
"""

import asyncio
import math
from collections.abc import Awaitable, Callable
from dataclasses import dataclass

from aiohttp import web

from infctl.domain.request.events import ErrorType
from infctl.domain.request.machine import FIRST_RETRY_SECONDS, MAX_RETRY_SECONDS
from infctl_daemon.gateway.context import NO_PROGRESS, GatewayContext
from infctl_daemon.gateway.errors import ClientError, WorkersLost
from infctl_daemon.gateway.request.context import BODY, DEADLINE_START, context_of
from infctl_daemon.gateway.request.timeline import Stage, waiting
from infctl_daemon.gateway.resume.idempotency import IdempotencyKeys
from infctl_daemon.gateway.routing.variants import NoWorkerForTakeover, Variants
from infctl_daemon.gateway.scheduler.queues.launch_watch import LaunchWatch
from infctl_daemon.gateway.scheduler.queues.model_demand import ModelDemand
from infctl_daemon.gateway.server.launch_queue import UNKNOWN_SECONDS, LaunchQueue
from infctl_daemon.gateway.server.model_names import ModelNames, ResolvedModel
from infctl_daemon.gateway.server.pipeline import OTHER_VARIANTS
from infctl_daemon.gateway.streams.abort import abortable

MAX_TRIES = 64  # only a backstop: the search for a worker ends after about 35
MAX_WAITS = 4  # a request may be what crashes the engine that renders it


@dataclass(slots=True)
class _Search:
    """One request's search for a worker."""

    arrived_at: float
    stream: bool
    choices: int
    lost_at: float | None = None  # when it lost its workers, if it has
    lost_workers: int = 0  # those that may have started on it
    waits: int = 0


@dataclass(eq=False, kw_only=True)
class RetryLoop:
    context: GatewayContext
    names: ModelNames
    variants: Variants
    launches: LaunchWatch
    queue: LaunchQueue
    demand: ModelDemand
    idempotency: IdempotencyKeys

    async def serve(
        self,
        request: web.Request,
        target: ResolvedModel,
        respond: Callable[[ResolvedModel], Awaitable[web.StreamResponse]],
        *,
        stream: bool = False,
        choices: int = 1,
        max_tokens: int = 0,
    ) -> web.StreamResponse:
        """Call `respond` until it succeeds, or another try cannot help. Raises ClientError."""
        search = _Search(self.context.now(), stream, choices)
        if not self.demand.begin(target.model):
            return await self._retry(request, target, respond, search)
        try:
            if BODY in request and self.demand.delays_turn(target.model, max_tokens):
                repeated = await self._repeat_or_wait(request, target.model, search)
                if repeated is not None:
                    return repeated
            return await self._retry(request, target, respond, search)
        finally:
            self.demand.end(target.model)

    async def _retry(
        self,
        request: web.Request,
        target: ResolvedModel,
        respond: Callable[[ResolvedModel], Awaitable[web.StreamResponse]],
        search: _Search,
    ) -> web.StreamResponse:
        is_new = BODY in request  # otherwise a reconnect
        for _ in range(MAX_TRIES - 1):
            had_worker = bool(self.variants.of(target.model))
            try:
                return await respond(target)
            except ClientError as error:
                if OTHER_VARIANTS in request:
                    continue
                self._set_retry_after(error, target.model)
                if error.was_admitted or self.context.stopping:
                    raise
                if is_new and (successor := self._find_successor(request, target)) is not None:
                    target = successor
                    continue
                self._note_loss(search, error, is_last_gone=had_worker and not self.variants.of(target.model))
                if not self._may_wait(request, target.model, search, error):
                    if error.error is ErrorType.MODEL_NOT_FOUND and not self.names.table.serves(target.model):
                        raise self.names.not_found(request, error.message) from None
                    raise
            if (repeated := await self._repeat_or_wait(request, target.model, search)) is not None:
                return repeated
        return await respond(target)

    async def _repeat_or_wait(self, request: web.Request, model: str, search: _Search) -> web.StreamResponse | None:
        """Return the response of an earlier request with the same key, which needs no worker. Raises ClientError."""
        if BODY in request:
            repeated = await self.idempotency.repeat(request, context_of(request), stream=search.stream)
            if repeated is not None:
                return repeated
        self.demand.publish(model)
        try:
            with abortable(request), waiting(request, Stage.LAUNCH, self.context):
                await self._wait(request, model, search)
        except BaseException:
            self.demand.gave_up(model)
            raise
        self.demand.publish(model)
        return None

    async def serve_reconnect(
        self, request: web.Request, respond: Callable[[], Awaitable[web.StreamResponse]], *, stream: bool = False
    ) -> web.StreamResponse:
        """As `serve`, for a stored request, whose model is not known in advance. Raises ClientError."""
        try:
            return await respond()
        except NoWorkerForTakeover as error:
            target = ResolvedModel(error.model, error.model)
        return await self.serve(request, target, lambda _: respond(), stream=stream)

    def _set_retry_after(self, error: ClientError, model: str) -> None:
        if error.status == 503 and (forecast := self.launches.forecast(model)) and not self.launches.has_worker(model):
            error.retry_after = forecast.seconds_left or error.retry_after

    def _find_successor(self, request: web.Request, target: ResolvedModel) -> ResolvedModel | None:
        """During a rename, the model's last group may leave while a request for an alias waits for admission."""
        if self.variants.of(target.model):
            return None
        successor = self.names.resolve(request, target.requested)
        return None if successor == target else successor

    def _note_loss(self, search: _Search, error: ClientError, *, is_last_gone: bool) -> None:
        if isinstance(error, WorkersLost):
            search.lost_workers += error.received
        elif not (is_last_gone and error.error is ErrorType.UNAVAILABLE):
            return
        if search.lost_at is None:
            search.lost_at = self.context.now()

    def _may_wait(self, request: web.Request, model: str, search: _Search, error: ClientError) -> bool:
        if error.status != 503 or search.lost_workers > self.context.limits.migrations or search.waits >= MAX_WAITS:
            return False
        is_searching = search.lost_at is not None and self.context.now() - search.lost_at < UNKNOWN_SECONDS
        if self.launches.has_worker(model):
            return is_searching and isinstance(error, WorkersLost)
        if self.launches.forecast(model) is None:
            return is_searching
        pin = context_of(request).pin
        return not pin or self.launches.has_group(model, pin)

    async def _wait(self, request: web.Request, model: str, search: _Search) -> None:
        """Wait until another try may find a worker. Raises ClientError."""
        timeout, setting = self.context.timeout(context_of(request).options.deadline)
        deadline = math.inf
        if setting != NO_PROGRESS:
            request[DEADLINE_START] = search.arrived_at
            deadline = search.arrived_at + timeout
        if search.lost_at is not None and self.launches.has_worker(model):
            # The table may still list dead workers. Waiting as long as the search has lasted doubles each pause.
            await asyncio.sleep(min(MAX_RETRY_SECONDS, FIRST_RETRY_SECONDS + self.context.now() - search.lost_at))
            return
        search.waits += 1
        await self.queue.wait(
            request, model, stream=search.stream, choices=search.choices, deadline=deadline, lost_at=search.lost_at
        )
        if self.launches.is_enabled(model):
            search.lost_at = None  # a wait for a launch does not count against the next search
