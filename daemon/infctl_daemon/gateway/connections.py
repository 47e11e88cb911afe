"""Connections of clients: a request is served the moment it is there, and what is none is answered in our one shape.

Nothing of those is sent back or logged. aiohttp's own answer repeats what it could not read, four times as long, and
logs it with a traceback: that may be a prompt, and anyone could fill a disk with it.
"""

from __future__ import annotations

import asyncio
import contextlib
import sys
from collections.abc import Awaitable, Callable, Coroutine
from functools import partial
from typing import Any, cast

import msgspec
import structlog
from aiohttp import web
from aiohttp.http import RawRequestMessage, StreamWriter
from aiohttp.streams import EMPTY_PAYLOAD

from infctl.domain.request_events import ErrorType
from infctl_daemon.gateway.errors import error_body
from infctl_daemon.gateway.framing import missing
from infctl_daemon.runtime.at_once import Begun, begin

IN_ADVANCE = 128  # connections
log = structlog.get_logger()
Handler = Callable[[web.Request], Awaitable[web.StreamResponse]]
Shortcut = Callable[[bytes], tuple[RawRequestMessage, Handler] | None]


class ClientRunner(web.AppRunner):
    """An application whose connections are `_Connection`s. `hurry` is called when one is made, or says something.

    `shortcut` sees first what begins a request on an idle one. Where it knows that for a whole request, it says how the
    head reads and who serves it, and the parser never sees it. Who never asks anything is let go by the `Door` alone.
    """

    def __init__(
        self,
        app: web.Application,
        *,
        hurry: Callable[[], None] = lambda: None,
        shortcut: Shortcut | None = None,
        **more: Any,
    ) -> None:
        super().__init__(app, tcp_keepalive=False, **more)  # the listener has it: see `Door.prepare`
        self._hurry = hurry
        self._shortcut = shortcut

    async def _make_server(self) -> web.Server:
        made = await super()._make_server()
        server = _Server(
            _Ways(self.app, made.request_handler).handle,
            request_factory=made.request_factory,
            handler_cancellation=made.handler_cancellation,
            **made._kwargs,
        )
        server.hurry, server.shortcut = self._hurry, self._shortcut
        return server


class _Ways:
    """Requests for a path that has nothing to be found out about go straight to their handler.

    `otherwise` is the application's own way, past its router.
    """

    def __init__(self, app: web.Application, otherwise: Handler) -> None:
        self._otherwise = otherwise
        self._known: dict[tuple[str, str], tuple[web.UrlMappingMatchInfo, Handler]] = {}
        for route in app.router.routes():
            if isinstance(route.resource, web.PlainResource):
                found = web.UrlMappingMatchInfo({}, route)
                found.add_app(app)
                found.freeze()
                handler = route.handler
                for middleware in reversed(app.middlewares):
                    handler = partial(middleware, handler=handler)
                self._known[route.method, route.resource.canonical] = found, handler

    async def handle(self, request: web.BaseRequest) -> web.StreamResponse:
        assert isinstance(request, web.Request)
        known = self._known.get((request.method, request.rel_url.raw_path))
        if known is None or "expect" in request.headers:
            return await self._otherwise(request)
        request._match_info, handler = known
        return await handler(request)


class _Server(web.Server):
    hurry: Callable[[], None]
    shortcut: Shortcut | None

    def __init__(self, *args: Any, **more: Any) -> None:
        super().__init__(*args, **more)
        self._unused: list[_Connection] = []

    def __call__(self) -> web.RequestHandler:
        self.hurry()
        return self._unused.pop() if self._unused else _Connection(self, loop=self._loop, **self._kwargs)

    def connection_lost(self, handler: web.RequestHandler, exc: BaseException | None = None) -> None:
        """Another one is made now, when nobody waits for it."""
        super().connection_lost(handler, exc)
        if len(self._unused) < IN_ADVANCE:
            self._unused.append(_Connection(self, loop=self._loop, **self._kwargs))


async def _result(of: asyncio.Task[Any]) -> Any:
    return await of


class _Connection(web.RequestHandler):
    __slots__ = ("_asked", "_hurry", "_missing", "_shortcut")

    def __init__(self, manager: _Server, **more: Any) -> None:
        super().__init__(manager, **more)
        self._hurry = manager.hurry
        self._shortcut = manager.shortcut
        self._missing = 0  # bytes of the request that the parser has begun
        self._asked = False

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Without aiohttp's task and timer, which wait for a first request; the loop has set TCP_NODELAY."""
        assert self._manager is not None
        self.transport = cast("asyncio.Transport", transport)
        self._manager.connection_made(self, self.transport)
        if transport.get_extra_info("peercert"):
            self._shortcut = None  # who asks is not in what is sent

    def data_received(self, data: bytes) -> None:
        self._hurry()
        if self._shortcut is not None:
            if self._is_idle() and (known := self._shortcut(data)) is not None:
                if self._task_handler is not None:
                    self._task_handler.cancel()  # it waits for the parser
                self._begin(self._serve_known(*known))
                return
            self._missing = missing(self._missing, data)
        super().data_received(data)
        if self._messages and not self._asked:
            self._begin(self.start())

    def _is_idle(self) -> bool:
        """Nothing is being answered, and no byte of another request has come."""
        if self._missing or self._messages or self._close or self._force_close:
            return False
        return not self._asked or (self._waiter is not None and not self._waiter.done())

    def _begin(self, work: Coroutine[Any, Any, None]) -> None:
        self._asked = True
        task = begin(work)
        self._task_handler = task if not task.done() and self.transport is not None else None

    async def _serve_known(self, head: RawRequestMessage, handler: Callable[[Any], Awaitable[Any]]) -> None:
        """A turn of aiohttp's `start`, which takes it from there: what comes meanwhile waits in its queue."""
        assert self._request_factory is not None
        self._request_count += 1
        request = self._request_factory(head, EMPTY_PAYLOAD, self, StreamWriter(self, self._loop), cast("Any", None))
        stays = False
        try:
            response, gone = await super()._handle_request(request, None, handler)
            stays = self._keepalive = bool(response.keep_alive) and not gone
        except Exception as error:
            self.log_exception(exc_info=error)
        finally:
            if not stays or self._close:
                self.force_close()
        if not self._force_close:
            del request, response, handler  # the connection may stay for hours
            self._next_keepalive_close_time = until = self._loop.time() + self._keepalive_timeout
            self._keepalive_handle = self._keepalive_handle or self._loop.call_at(until, self._process_keepalive)
            await asyncio.sleep(0)  # the task that was cancelled for this one takes its waiter with it
            if self._close:
                self.force_close()
            await self.start()

    if sys.version_info < (3, 12):  # from there on aiohttp does so itself

        def _handle_request(self, *args: Any) -> Coroutine[Any, Any, Any]:
            begun = Begun(_result(begin(super()._handle_request(*args))))
            begun.begin()  # it waits already: whoever cancels this task cancels the handler
            return begun

    async def finish_response(
        self, request: web.BaseRequest, resp: web.StreamResponse, start_time: float | None
    ) -> tuple[web.StreamResponse, bool]:
        """Also discard the unread rest of a compressed body: aiohttp would inflate it without yielding to the loop."""
        result = await super().finish_response(request, resp, start_time)
        rest = request.content
        if request._message.compression and not rest.is_eof():
            with contextlib.suppress(TimeoutError, web.RequestPayloadError, ConnectionError):
                async with asyncio.timeout(self._lingering_time):
                    async for _ in rest.iter_any():
                        await asyncio.sleep(0)
            if not rest.is_eof():
                self.force_close()
        return result

    def handle_error(
        self,
        request: web.BaseRequest,
        status: int = 500,
        exc: BaseException | None = None,
        message: str | None = None,
    ) -> web.StreamResponse:
        """What is wrong, up to the colon after which aiohttp repeats the client's bytes.

        Never a 500: what fails in a handler of ours is answered there, so this is always about what the client sent.
        """
        if request.writer.output_size > 0:
            raise ConnectionError("an answer has begun already")
        why = (message or "").partition(":")[0].strip()[:100] or "it cannot be read"
        log.debug("request.unreadable", why=why)
        body = error_body(ErrorType.INVALID_REQUEST, f"this is no HTTP request: {why}", code="malformed_http")
        shown = status if status < 500 else 400
        response = web.Response(body=msgspec.json.encode(body), status=shown, content_type="application/json")
        response.force_close()
        return response

    def log_exception(self, *args: Any, **kw: Any) -> None:
        """Errors of ours are logged where requests are served; what is left came from the client."""
        log.debug("connection.broken", why=type(kw.get("exc_info")).__name__)
