"""The routes of the client port."""

import asyncio
import contextlib
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from functools import partial

from aiohttp import web
from aiohttp.typedefs import Handler

from infctl.domain.request.events import ErrorType
from infctl_daemon.gateway.auth.middleware import AuthMiddleware
from infctl_daemon.gateway.auth.principal import principal_of
from infctl_daemon.gateway.auth.rate_limit import RequestSize, rate_limiter_of
from infctl_daemon.gateway.context import GatewayContext
from infctl_daemon.gateway.delivery.early_response import EARLY_RESPONSE, EarlyResponse, errors_as_events, opening_of
from infctl_daemon.gateway.delivery.respond import asks_for_ids, resume_options
from infctl_daemon.gateway.delivery.sse_response import SseResponse
from infctl_daemon.gateway.errors import ERROR_SHAPES, ClientError, json_response, not_served, typed_errors
from infctl_daemon.gateway.metrics import RETURNS
from infctl_daemon.gateway.protocols.chat.request import ChatRequest
from infctl_daemon.gateway.protocols.chat.template import render_batch
from infctl_daemon.gateway.protocols.early_abort import APIS_WITH_ABORT, encode_abort
from infctl_daemon.gateway.protocols.messages.request import read_count_tokens
from infctl_daemon.gateway.protocols.refused_fields import NeedsRelay
from infctl_daemon.gateway.protocols.registry import APIS, ParsedRequest
from infctl_daemon.gateway.protocols.relay import FORM, read_relayed
from infctl_daemon.gateway.protocols.responses.request import ResponsesBody, ResponsesRequest
from infctl_daemon.gateway.protocols.sse import Opening
from infctl_daemon.gateway.protocols.tokenize import detokenize, read_detokenize, read_tokenize, tokenize
from infctl_daemon.gateway.request.context import BODY, context_of
from infctl_daemon.gateway.request.generation import RequestBatch
from infctl_daemon.gateway.request.images import ImageLoader, RequestImages
from infctl_daemon.gateway.request.media import AllowedHosts
from infctl_daemon.gateway.request.prepared import ServedVariant
from infctl_daemon.gateway.request.relay_job import NOT_LISTED, check_route
from infctl_daemon.gateway.request.relayed import RELAY
from infctl_daemon.gateway.request.size_limits import SLICE_BYTES, YIELD_SECONDS, body_limits, check_json, too_large
from infctl_daemon.gateway.resume.cancel import Canceller
from infctl_daemon.gateway.resume.takeover import Takeover
from infctl_daemon.gateway.routing.watcher import RoutingWatcher
from infctl_daemon.gateway.server.model_names import ModelNames, ResolvedModel
from infctl_daemon.gateway.server.model_routes import ModelRoutes
from infctl_daemon.gateway.server.operator_routes import OperatorRoutes
from infctl_daemon.gateway.server.pipeline import Pipeline
from infctl_daemon.gateway.server.readiness import readiness
from infctl_daemon.gateway.server.responses_routes import ResponsesRoutes
from infctl_daemon.gateway.server.retry_loop import RetryLoop
from infctl_daemon.gateway.server.revocation import Revoker
from infctl_daemon.gateway.server.shedding import LoadShedder
from infctl_daemon.gateway.server.unserved import UNSERVED, refuse
from infctl_daemon.gateway.streams.abort import ABORTED, ARRIVAL, Arrival
from infctl_daemon.gateway.telemetry.usage import IS_RELAYED, MODEL, UsageMeter
from infctl_daemon.gateway.tools.routes import ToolRoutes

PARSE_IN_THREAD_BYTES = 128 * 1024  # a smaller body is parsed too quickly to hold up other streams
_ABORTED_EARLY = web.RequestKey[tuple[str, ChatRequest | RequestBatch, Opening]]("aborted_early")


@dataclass(eq=False)
class ClientRoutes:
    """`max_body` is in bytes; None derives it from the longest context."""

    context: GatewayContext
    table: RoutingWatcher
    auth: AuthMiddleware
    revoker: Revoker
    pipeline: Pipeline
    retries: RetryLoop
    takeover: Takeover
    canceller: Canceller
    max_body: int | None
    media_hosts: AllowedHosts
    images: ImageLoader
    names: ModelNames
    responses: ResponsesRoutes
    tools: ToolRoutes
    operator: OperatorRoutes
    usage: UsageMeter
    shedder: LoadShedder

    def app(self) -> web.Application:
        middlewares = (
            typed_errors,
            errors_as_events,
            _answer_early_abort,
            self._mark_relayed,
            self.usage.measure,
            self.auth.check,
            self.revoker.guard,
            self._count_open_requests,
            self._relay,
        )
        app = web.Application(middlewares=middlewares)
        app[ERROR_SHAPES] = {api.path: api.error_shape for api in APIS.values() if api.error_shape}
        for name, api in APIS.items():
            if api.path:
                app.router.add_post(api.path, partial(self.generate, name))
        self.responses.add_to(app.router)
        self.tools.add_to(app.router, self._parse)
        self.operator.add_to(app.router, self._parse)
        app.router.add_post("/v1/messages/count_tokens", self.count_tokens)
        app.router.add_put("/generate", partial(self.generate, "generate"))
        app.router.add_put("/v1/rerank", partial(self.generate, "rerank"))
        for prefix in ("", "/v1"):
            app.router.add_post(f"{prefix}/tokenize", self.tokenize)
            app.router.add_post(f"{prefix}/detokenize", self.detokenize)
        ModelRoutes(self.names, self.pipeline.variants, self.pipeline.rpc, self.retries.launches).add_to(app.router)
        app.router.add_get("/v1/streams/{id}", self.resume, allow_head=False)
        app.router.add_delete("/v1/streams/{id}", self.cancel)
        app.router.add_get("/health", self.health)
        app.router.add_get("/", self.health)  # Ollama's check
        app.router.add_get("/ping", self.ready)  # SageMaker's
        app.router.add_get("/ready", self.ready)
        app.router.add_get("/health_generate", self.ready)  # every ready group passes its canary
        for path, reason in UNSERVED.items():
            app.router.add_route("*", path, partial(refuse, reason))
        return app

    @web.middleware
    async def _count_open_requests(self, request: web.Request, handler: Handler) -> web.StreamResponse:
        self.context.open_requests += 1
        try:
            return await handler(request)
        finally:
            self.context.open_requests -= 1

    @web.middleware
    async def _mark_relayed(self, request: web.Request, handler: Handler) -> web.StreamResponse:
        """Only a path that the gateway lacks is relayed, and only if it is spelt exactly as an engine lists it."""
        if _is_unknown(request) and _route_of(request) in self.table.known_routes:
            request[IS_RELAYED] = True
        return await handler(request)

    @web.middleware
    async def _relay(self, request: web.Request, handler: Handler) -> web.StreamResponse:
        if IS_RELAYED in request:
            return await self.generate(RELAY, request)
        if _is_unknown(request):
            if self.table.models() and not (self.table.endpoints() or self.table.known_routes):
                raise ClientError(ErrorType.UNAVAILABLE, "no engine has listed its routes yet; try again later")
            raise not_served(_route_of(request), NOT_LISTED, code="invalid_request")  # as released for unknown paths
        return await handler(request)

    async def _read(self, name: str, request: web.Request) -> ParsedRequest:
        """Raises ClientError."""
        if (parse := APIS[name].parse) is not None:
            return await self._parse(request, lambda body: parse(body, self.media_hosts))
        form_type = request.headers["content-type"] if request.content_type == FORM else ""
        read = partial(read_relayed, _route_of(request), list(request.query.items()), form_type, hosts=self.media_hosts)
        return await self._parse(request, read, is_json=not form_type)

    async def generate(self, name: str, request: web.Request) -> web.StreamResponse:
        """Read and parse a request of the API `name`, and hand it to the pipeline."""
        self.shedder.check()
        try:
            parsed = await self._read(name, request)
        except NeedsRelay:
            if (route := _route_of(request)) not in self.table.known_routes:
                raise
            name = RELAY
            parsed = await asyncio.to_thread(read_relayed, route, (), "", request[BODY], self.media_hosts)
        target = self.names.resolve(request, parsed.model)
        request[MODEL] = target.model
        rate_limiter = rate_limiter_of(request)
        size = _size_of(parsed, len(request[BODY]))
        try:
            rate_limiter.begin_preparing(size)
        except ClientError:
            # a repeated request takes no quota, and its original may be what fills the limit
            response = await self.pipeline.idempotency.repeat(request, context_of(request), stream=parsed.stream)
            if response is None:
                raise
            return response
        rids = parsed.rids if isinstance(parsed, ChatRequest | RequestBatch) else []
        arrival = request[ARRIVAL] = Arrival(principal_of(request).name, rids)
        self.pipeline.requests.arrivals.add(arrival)
        try:
            if isinstance(parsed, ResponsesBody):
                parsed = await self.responses.translate(parsed, principal_of(request))
            if parsed.stream:
                make_opening = partial(self._make_opening, request, parsed, target, rids)
                early = EarlyResponse(request, self.pipeline.responder.keep_alive, APIS[name], make_opening)
                request[EARLY_RESPONSE] = early
                early.start()
            respond = partial(self.pipeline.serve, request, name, self._with_images(parsed))
            return await self.retries.serve(
                request, target, respond, stream=parsed.stream, choices=size.choices, max_tokens=size.max_new
            )
        except ClientError as error:
            if (error.error, error.message) == ABORTED and name in APIS_WITH_ABORT:
                assert isinstance(parsed, ChatRequest | RequestBatch)
                opening = opening_of(request) or self._make_opening(request, parsed, target, rids)
                request[_ABORTED_EARLY] = name, parsed, opening
            raise
        finally:
            self.pipeline.requests.arrivals.remove(arrival)
            rate_limiter.end_preparing()

    def _make_opening(
        self, request: web.Request, parsed: ParsedRequest, target: ResolvedModel, rids: list[str]
    ) -> Opening:
        request_id = request[ARRIVAL].id = self.pipeline.reserve_id(request, context_of(request))
        return Opening(
            request_id=request_id,
            created=int(time.time()),
            model=target.requested or target.model,
            rid=rids[0] if rids else "",
            echo=parsed.options.echo if isinstance(parsed, ResponsesRequest) else None,
            asks_for_ids=asks_for_ids(request),
            has_usage=isinstance(parsed, ChatRequest | RequestBatch) and "continuous_usage" in parsed.returns,
        )

    async def count_tokens(self, request: web.Request) -> web.StreamResponse:
        """Count the prompt of a `/v1/messages` request, as a worker renders it."""
        self.shedder.check()
        chat = self._with_images(await self._parse(request, read_count_tokens))

        async def count(served: ServedVariant) -> dict[str, int]:
            check_route("messages", served.record)
            batch = await render_batch(chat, len(request[BODY]), served, self.pipeline.rpc, "")
            return {"input_tokens": batch.answers[0].prompt_tokens}

        return await self._answer(request, chat.model, count)

    async def tokenize(self, request: web.Request) -> web.StreamResponse:
        self.shedder.check()
        parsed = self._with_images(await self._parse(request, read_tokenize))

        async def make_body(served: ServedVariant) -> object:
            if isinstance(parsed, ChatRequest):  # its images would be measured by a generation
                check_route("chat", served.record)
            return await tokenize(parsed, len(request[BODY]), served, self.pipeline.rpc)

        return await self._answer(request, parsed.model, make_body)

    async def detokenize(self, request: web.Request) -> web.StreamResponse:
        self.shedder.check()
        parsed = await self._parse(request, read_detokenize)
        return await self._answer(request, parsed.model, partial(detokenize, parsed))

    def _with_images[T](self, parsed: T) -> T:
        """Let a chat load its images, which it does only for a vision model."""
        if isinstance(parsed, ChatRequest):
            parsed.images = RequestImages(self.images)
        return parsed

    async def _answer(
        self, request: web.Request, name: str | None, make_body: Callable[[ServedVariant], Awaitable[object]]
    ) -> web.StreamResponse:
        """Respond with the help of a variant of the model that the client named. Raises ClientError."""

        async def respond(target: ResolvedModel) -> web.Response:
            return json_response(await make_body(self.pipeline.variants.best(target.model)))

        return await self.retries.serve(request, self.names.resolve(request, name or ""), respond)

    async def _parse[T](self, request: web.Request, read: Callable[[bytes], T], *, is_json: bool = True) -> T:
        """Receive a body within the limits and pass it to `read`. Raises ClientError."""
        limits = body_limits(self.max_body, self.table.longest_context, self.images.limits.max_bytes)
        body = request[BODY] = await _read_body(request, limits.size + limits.media, self.auth.bounds.body)

        def parse() -> T:
            if is_json:
                check_json(body, limits)
            if len(body) > SLICE_BYTES:
                time.sleep(YIELD_SECONDS)
            return read(body)

        return await asyncio.to_thread(parse) if len(body) > PARSE_IN_THREAD_BYTES else parse()

    async def health(self, request: web.Request) -> web.Response:
        return json_response({"status": "ok"})

    async def ready(self, request: web.Request) -> web.Response:
        """Return 200 once the routing table is loaded and a group is ready, else 503 with what is missing."""
        context = self.context
        leaving = ""
        if context.stopping:
            leaving = "gateway is shutting down"
        elif context.drained:
            leaving = "gateway is drained"
        can_wake = bool(self.retries.launches.list_sleeping())
        return json_response(*readiness(self.table, context.now(), can_wake=can_wake, leaving=leaving))

    async def cancel(self, request: web.Request) -> web.Response:
        """End a stream, whichever gateway has it."""
        return json_response(await self.canceller.cancel(request.match_info["id"], principal_of(request)))

    async def resume(self, request: web.Request) -> web.StreamResponse:
        """Reconnect a client to a stream, whichever gateway has it."""
        try:
            options = resume_options(request)
            principal = principal_of(request)
            respond = partial(self.takeover.reconnect, request, request.match_info["id"], principal, options)
            may_begin_early = options.stream and not options.rewind  # only a header shows a rewind
            return await self.retries.serve_reconnect(request, respond, stream=may_begin_early)
        except ClientError:
            self.context.metrics.count(RETURNS, "refused")
            raise


@web.middleware
async def _answer_early_abort(request: web.Request, handler: Handler) -> web.StreamResponse:
    """Answer as SGLang does, after the usage meter has counted the request as cancelled."""
    try:
        return await handler(request)
    except ClientError:
        if _ABORTED_EARLY not in request:
            raise
    api, parsed, opening = request[_ABORTED_EARLY]
    return await _send_abort(request, api, parsed, opening)


async def _send_abort(
    request: web.Request, api: str, parsed: ChatRequest | RequestBatch, opening: Opening
) -> web.StreamResponse:
    headers = {"x-infctl-request-id": opening.request_id}
    if not parsed.stream:
        body = encode_abort(api, parsed, opening, has_events=False)
        return web.Response(body=body, headers=headers, content_type="application/json")
    early = request[EARLY_RESPONSE]
    early.stop()
    response = early.response if early.response is not None else SseResponse(request, headers)
    with contextlib.suppress(ConnectionError):
        await response.prepare(request)
        await response.write_eof(encode_abort(api, parsed, opening, has_events=early.has_events))
    return response


def _is_unknown(request: web.Request) -> bool:
    return isinstance(request.match_info.http_exception, web.HTTPNotFound)


def _route_of(request: web.Request) -> str:
    return f"{request.method} {request.rel_url.raw_path}".encode(errors="replace").decode()


def _size_of(parsed: ParsedRequest, body_bytes: int) -> RequestSize:
    if isinstance(parsed, ChatRequest):
        return RequestSize(body_bytes, parsed.n, parsed.generation.max_new or 0)
    if isinstance(parsed, ResponsesBody):
        return RequestSize(body_bytes, 1, parsed.max_output_tokens or 0)
    assert isinstance(parsed, RequestBatch)
    return RequestSize(body_bytes, len(parsed.answers), parsed.answers[0].max_new or 0)


async def _read_body(request: web.Request, limit: int, seconds: float) -> bytes:
    """Return a body of at most `limit` bytes that arrives within `seconds`. Raises ClientError."""
    content = request.content
    size = request.content_length or 0
    chunks = []
    if size <= limit:
        chunks.append(content.read_nowait())  # usually all of it came with the headers
        size = len(chunks[0])
    if size <= limit and not content.at_eof():
        try:
            async with asyncio.timeout(seconds):
                while size <= limit and (chunk := await content.readany()):
                    chunks.append(chunk)
                    size += len(chunk)
        except TimeoutError:
            message = f"the body did not arrive within {seconds:g} s"
            raise ClientError(ErrorType.INVALID_REQUEST, message, code="body_too_slow", status=408) from None
    if size > limit:
        raise too_large(f"is larger than {limit} bytes")
    return b"".join(chunks)
