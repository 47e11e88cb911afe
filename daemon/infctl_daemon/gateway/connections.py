"""Connections of clients: a request is served the moment it is there, and what is none is answered in our one shape.

Nothing of those is sent back or logged. aiohttp's own answer repeats what it could not read, four times as long, and
logs it with a traceback: that may be a prompt, and anyone could fill a disk with it.
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Awaitable, Callable, Coroutine
from functools import partial
from typing import Any, cast

import msgspec
import structlog
from aiohttp import web

from infctl.domain.request_events import ErrorType
from infctl_daemon.gateway.errors import error_body
from infctl_daemon.runtime.at_once import Begun, begin

log = structlog.get_logger()
Handler = Callable[[web.Request], Awaitable[web.StreamResponse]]
Ahead = Callable[[object, bytes], Callable[[], None] | None]  # as `HeadStarts.give`


class ClientRunner(web.AppRunner):
    """An application whose connections are `_Connection`s. `hurry` is called when one is made, or says something.

    `ahead` sees first what comes on an idle one. Who never asks anything is let go by the `Door` alone.
    """

    def __init__(
        self, app: web.Application, *, hurry: Callable[[], None] = lambda: None, ahead: Ahead | None = None, **more: Any
    ) -> None:
        super().__init__(app, tcp_keepalive=False, **more)  # the listener has it: see `Door.prepare`
        self._hurry = hurry
        self._ahead = ahead

    async def _make_server(self) -> web.Server:
        made = await super()._make_server()
        server = _Server(
            _Ways(self.app, made.request_handler).handle,
            request_factory=made.request_factory,
            handler_cancellation=made.handler_cancellation,
            **made._kwargs,
        )
        server.hurry, server.ahead = self._hurry, self._ahead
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
    ahead: Ahead | None

    _next: _Connection | None = None

    def __call__(self) -> web.RequestHandler:
        self.hurry()
        made, self._next = self._next, None
        return made or _Connection(self, loop=self._loop, **self._kwargs)

    def connection_lost(self, handler: web.RequestHandler, exc: BaseException | None = None) -> None:
        """The next one is made now, when nobody waits for it."""
        super().connection_lost(handler, exc)
        self._next = self._next or _Connection(self, loop=self._loop, **self._kwargs)


async def _result(of: asyncio.Task[Any]) -> Any:
    return await of


class _Connection(web.RequestHandler):
    __slots__ = ("_ahead", "_asked", "_hurry")

    def __init__(self, manager: _Server, **more: Any) -> None:
        super().__init__(manager, **more)
        self._hurry = manager.hurry
        self._ahead = manager.ahead
        self._asked = False

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Without aiohttp's task and timer, which wait for a first request; the loop has set TCP_NODELAY."""
        assert self._manager is not None
        self.transport = cast("asyncio.Transport", transport)
        self._manager.connection_made(self, self.transport)
        if transport.get_extra_info("peercert"):
            self._ahead = None  # who asks is not in what is sent

    def data_received(self, data: bytes) -> None:
        idle = not self._asked or (self._waiter is not None and not self._messages)
        settle = self._ahead(self, data) if idle and self._ahead is not None else None
        try:
            self._received(data)
        finally:
            if settle is not None:
                self._loop.call_soon(settle)  # behind the task that waited for this request

    def _received(self, data: bytes) -> None:
        self._hurry()
        super().data_received(data)
        if self._messages and not self._asked:
            self._asked = True
            task = begin(self.start())
            if not task.done() and self.transport is not None:
                self._task_handler = task

    if sys.version_info < (3, 12):  # from there on aiohttp does so itself

        def _handle_request(self, *args: Any) -> Coroutine[Any, Any, Any]:
            begun = Begun(_result(begin(super()._handle_request(*args))))
            begun.begin()  # it waits already: whoever cancels this task cancels the handler
            return begun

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
