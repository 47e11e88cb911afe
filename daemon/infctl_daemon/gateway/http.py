"""The client's side: routes, bodies in, streams out. What a request may do was decided before it gets a stream."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, TypeVar

import msgspec
import structlog
from aiohttp import web
from aiohttp.http import RawRequestMessage

from infctl.domain import request_events as ev
from infctl.domain.request_events import ErrorType
from infctl_daemon.gateway.allowance import allowance_of
from infctl_daemon.gateway.asked import Bundle
from infctl_daemon.gateway.body_chat import read_chat
from infctl_daemon.gateway.body_completion import read_completion
from infctl_daemon.gateway.body_generate import read_generate
from infctl_daemon.gateway.caller import Caller, caller_of
from infctl_daemon.gateway.catalogue import RETURNS
from infctl_daemon.gateway.chat_size import check_chat
from infctl_daemon.gateway.connections import Handler, Shortcut
from infctl_daemon.gateway.core import Core
from infctl_daemon.gateway.errors import A_BUG, STATUS, ClientError, error_body, invalid
from infctl_daemon.gateway.gate import Gate
from infctl_daemon.gateway.head_start import HeadStart, head_start
from infctl_daemon.gateway.media import AllowedHosts
from infctl_daemon.gateway.order import Order, Served, SurfaceName
from infctl_daemon.gateway.prepare import Orders, prepare
from infctl_daemon.gateway.principal import principal_of
from infctl_daemon.gateway.readiness import readiness
from infctl_daemon.gateway.render import render
from infctl_daemon.gateway.respond import come_back, view_of
from infctl_daemon.gateway.serve import serve
from infctl_daemon.gateway.sizes import body_limits, check_json, too_large

log = structlog.get_logger()
T = TypeVar("T")
PARSED_ASIDE = 128 * 1024  # bytes: a larger body is parsed in a thread
CORE = web.AppKey("core", Core)
LIMIT = web.AppKey[int | None]("limit")
MEDIA_HOSTS = web.AppKey[AllowedHosts]("media_hosts")
KEEP_ALIVE = web.AppKey("keep_alive", float)
BODY_SECONDS = web.AppKey("body_seconds", float)


def json_response(body: Any, status: int = 200, headers: dict[str, str] | None = None) -> web.Response:
    return web.Response(body=msgspec.json.encode(body), status=status, headers=headers, content_type="application/json")


def error_response(error: ClientError) -> web.Response:
    headers = dict(error.headers)
    if error.retry_after:
        headers["retry-after"] = str(error.retry_after)
    if error.error is ErrorType.UNAUTHORIZED:
        headers["www-authenticate"] = "Bearer"
    if error.error in (ErrorType.POISON, ErrorType.DEADLINE):
        headers["x-should-retry"] = "false"  # OpenAI's and Anthropic's clients would retry any 5xx
    return json_response(error.body, error.status, headers)


@web.middleware
async def typed_errors(request: web.Request, handler: Callable[[web.Request], Any]) -> web.StreamResponse:
    """Every error leaves in our one shape, with its own status."""
    try:
        response: web.StreamResponse = await handler(request)
        return response
    except ClientError as error:
        return error_response(error)
    except web.RequestPayloadError:
        return error_response(
            invalid("the body does not have the encoding that its headers name", code="malformed_http")
        )
    except web.HTTPException as error:
        if error.status < 400:
            raise
        body = error_body(ErrorType.INVALID_REQUEST, error.reason)
        return json_response(body, error.status, {"allow": error.headers["Allow"]} if error.status == 405 else None)
    except (ConnectionError, TimeoutError):
        raise
    except Exception:
        log.exception("request.failed", path=request.path)
        return error_response(ClientError(ErrorType.INTERNAL, A_BUG))


async def _read(request: web.Request, parse: Callable[[bytes], T]) -> T:
    """Read a request's body within its limits and parse it. Raises ClientError."""
    limits = body_limits(request.app[LIMIT], request.app[CORE].fleet.longest_context)
    body = request._read_bytes = await _body(request, limits.size)  # as `read` does, for who asks again

    def checked() -> T:
        check_json(body, limits)
        return parse(body)

    return await asyncio.to_thread(checked) if len(body) > PARSED_ASIDE else checked()


async def _body(request: web.Request, limit: int) -> bytes:
    content, size = request.content, request.content_length or 0
    chunks = []
    if size <= limit:
        chunks.append(content.read_nowait())  # mostly all of it came with the head
        size = len(chunks[0])
    if size <= limit and not content.at_eof():
        seconds = request.app[BODY_SECONDS]
        try:
            async with asyncio.timeout(seconds):
                while size <= limit and (chunk := await content.readany()):
                    chunks.append(chunk)
                    size += len(chunk)
        except TimeoutError:
            message = f"the body did not come within {seconds:g} s"
            raise ClientError(ErrorType.INVALID_REQUEST, message, code="body_too_slow", status=408) from None
    if size > limit:
        raise too_large(f"is larger than {limit} bytes")
    return b"".join(chunks)


def _caller(request: web.Request, model: str, recovery: str | None) -> Caller:
    """Raises ClientError, also where the caller's key is not for this model."""
    if not allowance_of(request).limits.allows(model):
        raise ClientError(ErrorType.MODEL_NOT_FOUND, f"this key may not use {model!r}", param="model")
    return caller_of(request, recovery)


def _models(request: web.Request) -> list[str]:
    """Those that the caller may use."""
    limits = allowance_of(request).limits
    return [model for model in request.app[CORE].fleet.models() if limits.allows(model)]


async def completions(request: web.Request) -> web.StreamResponse:
    return await _answer(request, await _read(request, read_completion), SurfaceName.COMPLETION)


async def chat(request: web.Request) -> web.StreamResponse:
    core = request.app[CORE]
    asked = await _read(request, read_chat)
    caller, came_at, size = _caller(request, asked.model, asked.recovery), core.now(), len(await request.read())

    async def for_variant(served: Served) -> Order:
        await check_chat(asked, size, served.tokenizer, served.record.context_length)
        try:
            async with asyncio.timeout_at(came_at + core.allowed(caller)):
                ids = await render(core, served.record, asked.rendering, caller.pin)
        except TimeoutError:
            raise ClientError(ErrorType.DEADLINE, "the request's deadline passed while it was rendered") from None
        bundle = asked.bundle(ids, served.record, served.tokenizer)
        return await prepare(core, caller, SurfaceName.CHAT, came_at, bundle, served)

    return await serve(request, core, Orders(core, asked.model, caller.pin, for_variant), request.app[KEEP_ALIVE])


async def generate(request: web.Request) -> web.StreamResponse:
    bundle = await _read(request, partial(read_generate, media_hosts=request.app[MEDIA_HOSTS]))
    if not bundle.model:
        models = _models(request)
        if len(models) != 1:
            raise invalid(f"name the model: this gateway serves {', '.join(models) or 'none yet'}", "model")
        for asked in bundle.answers:
            asked.model = models[0]
    return await _answer(request, bundle, SurfaceName.GENERATE)


async def _answer(request: web.Request, bundle: Bundle, surface: SurfaceName) -> web.StreamResponse:
    core, caller = request.app[CORE], _caller(request, bundle.model, bundle.recovery)
    orders = Orders(core, bundle.model, caller.pin, partial(prepare, core, caller, surface, core.now(), bundle))
    return await serve(request, core, orders, request.app[KEEP_ALIVE])


async def models(request: web.Request) -> web.Response:
    core = request.app[CORE]
    cards = []
    for model in _models(request):
        lengths = [e.context_length for e in core.fleet.endpoints() if e.model == model]
        cards.append(
            {
                "id": model,
                "object": "model",
                "created": 0,
                "owned_by": "infctl",
                "max_model_len": min(lengths, default=None),
            }
        )
    return json_response({"object": "list", "data": cards})


async def health(request: web.Request) -> web.Response:
    """200 while the process serves at all."""
    return json_response({"status": "ok"})


async def ready(request: web.Request) -> web.Response:
    """200 when the routing table was read and some group is ready; 503 says what is missing."""
    core = request.app[CORE]
    return json_response(*readiness(core.fleet, core.now(), leaving=core.leaving))


async def cancel(request: web.Request) -> web.Response:
    """`DELETE /v1/streams/<id>` ends a stream at once."""
    named, who = request.match_info["id"], principal_of(request)
    streams = request.app[CORE].streams_of(named)
    if not streams and (elsewhere := request.app[CORE].elsewhere) is not None:
        return json_response(await elsewhere.cancel(named, who))
    if not streams or not all(who.may_touch(stream.caller.who.name) for stream in streams):
        raise ClientError(ErrorType.INVALID_REQUEST, "no such stream here", code="not_found", status=404)
    for stream in streams:
        stream.feed(ev.CancelRequested("client"))
    return json_response({"id": named, "state": streams[0].state.phase.value})


async def resume(request: web.Request) -> web.StreamResponse:
    """`GET /v1/streams/<id>`: a client comes back to its stream, or another one follows it."""
    core, named, who, keep_alive = (
        request.app[CORE], request.match_info["id"], principal_of(request), request.app[KEEP_ALIVE]
    )  # fmt: skip
    try:
        if core.takeover is not None:
            return await core.takeover.come_back(request, named, who, keep_alive, view_of(request))
        return await come_back(request, core, named, who, keep_alive, view_of(request))
    except ClientError:
        core.chronicle.book.count(RETURNS, "refused")
        raise


def client_app(
    core: Core, gate: Gate, max_body: int | None, keep_alive: float, media_hosts: AllowedHosts = ()
) -> web.Application:
    app = web.Application(middlewares=[typed_errors, gate.check])
    app[BODY_SECONDS] = gate.bounds.body
    app[LIMIT] = max_body
    app[MEDIA_HOSTS] = media_hosts
    app[KEEP_ALIVE] = keep_alive
    app[CORE] = core
    app.router.add_post("/v1/completions", completions)
    app.router.add_post("/v1/chat/completions", chat)
    app.router.add_post("/generate", generate)
    app.router.add_get("/v1/models", models)
    app.router.add_get("/v1/streams/{id}", resume, allow_head=False)
    app.router.add_delete("/v1/streams/{id}", cancel)
    app.router.add_get("/health", health)
    app.router.add_get("/ready", ready)
    return app


def shortcut(core: Core, gate: Gate, keep_alive: float) -> Shortcut:
    """Past the parser, the gate and the routes of `client_app`, for requests that have a precedent (ADR 11)."""

    def follow(order: Order, sent: HeadStart | None, request: web.Request) -> Awaitable[web.StreamResponse]:
        gate.door.heard(request.protocol)
        again = partial(prepare, core, order.caller, order.surface, order.came_at, order.bundle)
        return serve(request, core, Orders(core, order.bundle.model, "", again, order), keep_alive, sent)

    def find(data: bytes) -> tuple[RawRequestMessage, Handler] | None:
        try:
            if (found := core.precedents.find(data)) is None:
                return None
            head, order = found
            sent = head_start(core, order)
        except Exception:
            log.exception("precedent.failed")  # it is served the usual way
            return None
        return head, partial(typed_errors, handler=partial(follow, order, sent))

    return find


__all__ = ["STATUS", "client_app", "shortcut"]
