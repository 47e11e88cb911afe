"""The one way in for a generation request: prepare it, admit it, start its streams, and respond."""

import asyncio
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from functools import partial

import structlog
from aiohttp import web

from infctl.domain.ids import choice_ids
from infctl.domain.model import Variant
from infctl.domain.request import events as ev
from infctl.domain.request.events import ErrorType
from infctl_daemon.gateway.context import GatewayContext
from infctl_daemon.gateway.delivery.early_response import opening_of
from infctl_daemon.gateway.delivery.respond import Responder
from infctl_daemon.gateway.errors import INTERNAL_ERROR, ClientError, invalid
from infctl_daemon.gateway.journal.budget import KEY_BYTES, BudgetExceeded
from infctl_daemon.gateway.journal.prompt_record import estimate_size, prompt_record_of
from infctl_daemon.gateway.journal.records import RecordPublisher
from infctl_daemon.gateway.journal.token_log import TokenLog
from infctl_daemon.gateway.protocols.refused_fields import ignored_header
from infctl_daemon.gateway.protocols.registry import APIS, ParsedRequest, ResponseInfo
from infctl_daemon.gateway.protocols.sse import ResponseEncoder
from infctl_daemon.gateway.request.context import BODY, DEADLINE_START, REQUEST_ID, RequestContext, context_of
from infctl_daemon.gateway.request.detokenize import detokenizer_of
from infctl_daemon.gateway.request.generation import RequestBatch
from infctl_daemon.gateway.request.http_options import apply_http_options
from infctl_daemon.gateway.request.options import JournalMode
from infctl_daemon.gateway.request.prepared import PreparedRequest, ServedVariant
from infctl_daemon.gateway.request.relay_job import check_route
from infctl_daemon.gateway.request.size_limits import OutputLimits
from infctl_daemon.gateway.request.timeline import Stage, Timeline, waiting
from infctl_daemon.gateway.resume.idempotency import IdempotencyKeys
from infctl_daemon.gateway.routing.table import RoutingTable
from infctl_daemon.gateway.routing.variants import Variants
from infctl_daemon.gateway.routing.worker_rpc import WorkerRpc
from infctl_daemon.gateway.scheduler.dispatcher import Dispatcher
from infctl_daemon.gateway.scheduler.prepare import PreparedVariants, pin, prepare, recovery_header
from infctl_daemon.gateway.scheduler.queues.admission import Admission
from infctl_daemon.gateway.scheduler.queues.replay_queue import ReplayQueue
from infctl_daemon.gateway.server.model_names import ResolvedModel
from infctl_daemon.gateway.streams.abort import ARRIVAL, abortable
from infctl_daemon.gateway.streams.request_registry import ClientRequest, IdempotencyBinding, RequestRegistry
from infctl_daemon.gateway.streams.stream import Stream
from infctl_daemon.gateway.telemetry.usage import CLIENT_REQUEST
from infctl_daemon.gateway.tools.rewind_guard import REPLACES, RewindGuard

log = structlog.get_logger()
# set when the engines of one variant have refused the request, and the next `serve` can try another
OTHER_VARIANTS = web.RequestKey("other_variants", PreparedVariants)


@dataclass(eq=False)
class Pipeline:
    """Every client API goes through `serve`."""

    context: GatewayContext
    table: RoutingTable
    variants: Variants
    rpc: WorkerRpc
    admission: Admission
    dispatcher: Dispatcher
    replays: ReplayQueue
    requests: RequestRegistry
    token_log: TokenLog
    records: RecordPublisher
    idempotency: IdempotencyKeys
    responder: Responder
    guard: RewindGuard
    limits: OutputLimits

    async def serve(
        self, request: web.Request, api: str, parsed: ParsedRequest, target: ResolvedModel
    ) -> web.StreamResponse:
        """Try once to generate every choice of a parsed request. Raises ClientError."""
        variants = request.pop(OTHER_VARIANTS, None) or self._make_variants(request, api, parsed, target)
        with abortable(request):
            prepared = await variants.best()
        prepared.caller.rate_limiter.end_preparing()
        try:
            return await self._run(request, variants, prepared)
        except ClientError as error:
            engines_refused = error.error is ErrorType.OVERLOADED and error.was_admitted
            if engines_refused and not prepared.caller.options.key and variants.reject(error):
                request[OTHER_VARIANTS] = variants
            raise

    def reserve_id(self, request: web.Request, caller: RequestContext) -> str:
        """Return the id that the request's streams will have."""
        if (request_id := request.get(REQUEST_ID)) is None:
            request_id = request[REQUEST_ID] = self.idempotency.make_request_id(request, caller)
        return request_id

    def _make_variants(
        self, request: web.Request, api: str, parsed: ParsedRequest, target: ResolvedModel
    ) -> PreparedVariants:
        caller = context_of(request, parsed.recovery)
        arrived_at = request.get(DEADLINE_START, self.context.now())
        timeout, setting = self.context.timeout(caller.options.deadline)
        size = len(request[BODY])

        async def for_variant(served: ServedVariant) -> PreparedRequest:
            check_route(api, served.record)
            batch = parsed
            if (render := APIS[api].render) is not None:
                try:
                    async with asyncio.timeout_at(arrived_at + timeout):
                        batch = await render(parsed, size, served, self.rpc, caller.pin)
                except TimeoutError:
                    message = f"the deadline passed while the prompt was rendered ({setting})"
                    raise ClientError(ErrorType.DEADLINE, message) from None
            assert isinstance(batch, RequestBatch)
            target.apply(batch)
            batch = apply_http_options(api, batch, served.record, request.headers)
            self.limits.check(api, batch)
            return await prepare(self.table, self.token_log.settings.mode, caller, api, arrived_at, batch, served)

        return PreparedVariants(
            self.table,
            self.variants,
            self.admission,
            target.model,
            caller.pin,
            timeout,
            for_variant,
            self.dispatcher.choose_variant,
        )

    async def _run(
        self, request: web.Request, variants: PreparedVariants, prepared: PreparedRequest
    ) -> web.StreamResponse:
        """Admit the request, start it and respond; or respond from an earlier one with the same idempotency key."""
        caller = prepared.caller
        request_id = self.reserve_id(request, caller)
        self._check_journal(prepared)
        restart = partial(self.guard.restart, prepared.batch, caller.principal.name)
        binding = None
        if caller.options.key:
            joined = await self._bind_key(request, request_id, prepared, restart)
            if isinstance(joined, web.StreamResponse):
                return joined
            binding = joined
        try:
            if replaced := request.headers.get(REPLACES):
                await restart(replaced)
            caller = caller.with_quota(prepared.jobs)
            with abortable(request), waiting(request, Stage.ADMISSION, self.context) as timeline:
                timeline.requests_ahead = self.admission.count_requests(prepared.batch.model)
                prepared = await variants.admit(prepared)
            mode, blocker = self._check_journal(prepared)
        except BaseException:
            if caller.reservation is not None:
                caller.reservation.cancel()
            if binding is not None:
                self.idempotency.release(binding)
            raise
        del request[REQUEST_ID]
        opening = opening_of(request)
        created = opening.created if opening else int(time.time())
        streams = self._start_streams(request_id, created, prepared, caller, mode, timeline)
        try:
            client_request = ClientRequest(
                request_id,
                caller.principal,
                prepared.batch,
                self._make_encoder_factory(request_id, created, prepared),
                _response_headers(request_id, prepared, blocker),
                streams,
                retained=caller.options.resume or bool(caller.options.key) or mode is not JournalMode.OFF,
                binding=binding,
            )
            client_request.switch = partial(self._switch_variant, variants, created)
            self._register(request, client_request)
        except Exception:
            for stream in streams:
                stream.feed(ev.GatewayFailed(INTERNAL_ERROR))  # or their workers would generate for nobody
            raise
        return await self.responder.respond(request, client_request, stream=prepared.batch.stream)

    async def _bind_key(
        self,
        request: web.Request,
        request_id: str,
        prepared: PreparedRequest,
        restart: Callable[[str], Awaitable[None]],
    ) -> IdempotencyBinding | web.StreamResponse:
        """Bind the idempotency key to this request, or respond from the one that has it. Raises ClientError."""
        caller = prepared.caller
        principal = caller.principal.name
        if not self.token_log.budget.has_room(principal):
            repeated = await self.idempotency.repeat(request, caller, stream=prepared.batch.stream)
            if repeated is not None:
                return repeated
            message = f"the idempotency key cannot be stored: {BudgetExceeded(principal).message}"
            raise ClientError(ErrorType.UNAVAILABLE, message)
        joined = await self.idempotency.join(request, caller, request_id, restart, stream=prepared.batch.stream)
        if not isinstance(joined, web.StreamResponse):
            self.token_log.charge(principal, 2 * KEY_BYTES)
        return joined

    def _register(self, request: web.Request, client_request: ClientRequest) -> None:
        """Let cancels, resumes and the usage meter find a request whose streams have started."""
        self.requests.add(client_request)
        request[CLIENT_REQUEST] = client_request
        request[ARRIVAL].has_streams = True
        for stream in client_request.streams:
            if stream.attempt is None and stream.error is None:  # otherwise it is recorded, or about to end
                self.records.state_changed(stream)

    def _check_journal(self, prepared: PreparedRequest) -> tuple[JournalMode, str]:
        """Return how the request is journalled, and why no other gateway could take it over.

        Raises ClientError if it requires a journal that it cannot have, or if the gateway is shutting down.
        """
        blocker = prepared.blocker
        if not blocker and not self.token_log.budget.has_room(prepared.caller.principal.name, estimate_size(prepared)):
            blocker = "store-full"
        if blocker and prepared.caller.options.journal is JournalMode.SYNC:
            message = f"this request cannot be journalled: {blocker}"
            if blocker == "store-full":
                raise ClientError(ErrorType.UNAVAILABLE, message)
            raise invalid(message, "x-infctl-journal", code="journal_impossible")
        if self.context.stopping:
            raise ClientError(ErrorType.UNAVAILABLE, "gateway is shutting down; retry on another gateway")
        return (JournalMode.OFF if blocker else prepared.journal), blocker

    def _start_streams(
        self,
        request_id: str,
        created: int,
        prepared: PreparedRequest,
        caller: RequestContext,
        mode: JournalMode,
        timeline: Timeline,
    ) -> list[Stream]:
        """Create a stream for each job and dispatch it."""
        names = choice_ids(request_id, len(prepared.jobs))
        sync = mode is JournalMode.SYNC
        streams = [
            self.dispatcher.admit(name, job, contract, caller, prepared)
            for name, job, contract in zip(names, prepared.jobs, prepared.contracts, strict=True)
        ]

        def open_journal() -> None:
            if not all(stream.ended.is_set() for stream in streams):
                self.token_log.open(
                    streams,
                    partial(prompt_record_of, request_id, created, prepared, sync=sync),
                    sync=sync,
                    size=estimate_size(prepared),
                )

        for index, stream in enumerate(streams):
            if choice := index % prepared.batch.per_prompt:
                stream.first_choice = streams[index - choice]
            stream.started_ms = streams[0].started_ms  # which keeps them together in a queue
            stream.timeline.continue_from(timeline)
            stream.shows_meta = APIS[prepared.api].native
            stream.journal = mode
            if sync:
                self.records.state_changed(stream)
        if sync:
            open_journal()
        elif mode is not JournalMode.OFF:
            self.context.call_soon(open_journal)  # runs before the end of a stream that finds no worker
        for stream in streams:
            stream.feed(ev.Started())
            if prepared.batch.background:
                stream.feed(ev.ReaderJoined())  # it never leaves
        return streams

    def _make_encoder_factory(
        self, request_id: str, created: int, prepared: PreparedRequest
    ) -> Callable[[], ResponseEncoder]:
        return partial(
            APIS[prepared.api].encoder, ResponseInfo(request_id, created, prepared.batch, prepared.served, self.rpc)
        )

    def _switch_variant(
        self, variants: PreparedVariants, created: int, client_request: ClientRequest, variant: Variant
    ) -> None:
        """Start preparing a request that has no token yet for another variant, because its own has no worker."""
        if not variants.switching and client_request.unstarted and not variants.refused(variant):
            variants.switching = True
            self.context.spawn(self._restart(variants, created, client_request, variant))

    async def _restart(
        self, variants: PreparedVariants, created: int, client_request: ClientRequest, variant: Variant
    ) -> None:
        try:
            prepared = await variants.for_variant(variant)
        except ClientError as error:
            if client_request.unstarted:
                for stream in client_request.streams:
                    stream.feed(ev.NoWorker(stream.state.epoch, error.error, error.message))
            return
        finally:
            variants.switching = False
        if prepared is None or not client_request.unstarted:
            return
        variants.current = prepared
        client_request.batch = prepared.batch
        client_request.encoder = self._make_encoder_factory(client_request.id, created, prepared)
        for stream, job, contract in zip(client_request.streams, prepared.jobs, prepared.contracts, strict=True):
            stream.job = job
            stream.detok = detokenizer_of(job, prepared.served)
            stream.contract, stream.contract_reason = contract
            pin(stream, prepared.served)
            self.records.state_changed(stream)
        for response in client_request.responses:
            response.restart(client_request.encoder(), [(stream.id, stream.job) for stream in client_request.streams])
        if (first_stream := client_request.streams[0]).journal is not JournalMode.OFF:
            record = partial(
                prompt_record_of, client_request.id, created, prepared, sync=first_stream.journal is JournalMode.SYNC
            )
            self.token_log.write_prompt(first_stream, record, estimate_size(prepared), soon=True)
        log.info("stream.variant_changed", request_id=client_request.id, revision=prepared.served.record.revision)
        self.replays.wake()
        self.admission.wake()


def _response_headers(request_id: str, prepared: PreparedRequest, blocker: str) -> dict[str, str]:
    """`blocker` is why no other gateway could take the request over, if there is a reason."""
    headers = {"x-infctl-request-id": request_id, "x-infctl-recovery": recovery_header(prepared.contracts)}
    if prepared.batch.ignored:
        headers["x-infctl-ignored"] = ignored_header(prepared.batch.ignored)
    if prepared.caller.options.resume and blocker:
        headers["x-infctl-recovery"] += f"; no-takeover={blocker}"
    return headers
