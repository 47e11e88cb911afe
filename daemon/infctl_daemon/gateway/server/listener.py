"""A listening port of the gateway: connection limits, TLS, and errors for bytes that are not HTTP."""

import asyncio
import contextlib
import socket
from collections.abc import Sequence
from functools import partial
from typing import Any

import structlog
from aiohttp import web
from aiohttp.http import RawRequestMessage

from infctl.adapters.listening import BACKLOG, bind
from infctl.config.host_address import in_url, only_this_host
from infctl.config.security.access import ConnectionLimits
from infctl.domain.request.events import ErrorType
from infctl_daemon.gateway.errors import error_body, json_response
from infctl_daemon.runtime.connection_limiter import ConnectionLimiter
from infctl_daemon.runtime.server_tls import ServerTls
from infctl_daemon.runtime.tasks import TaskSet

ACCEPTORS = 4  # libuv accepts one connection per descriptor and loop iteration, however many are waiting
HANDSHAKE_SECONDS = 10.0  # seconds for a TLS handshake
LINGER_SECONDS = 2.0  # seconds spent reading the rest of a body that is not needed
POLL_INTERVAL = 0.2
_DEFAULT = ConnectionLimits()
log = structlog.get_logger()


class Listener:
    """Serves one application on one address. `idle` is the keep-alive timeout in seconds.

    Without `keep_alive`, each response closes its connection and says so. Idle connections are left to their timeout,
    because closing one could coincide with its client's next request.
    """

    def __init__(
        self,
        app: web.Application,
        limiter: ConnectionLimiter,
        tls: ServerTls | None,
        idle: float,
        header_bytes: int = _DEFAULT.header_bytes,
    ) -> None:
        self._runner = web.AppRunner(app, handler_cancellation=True, shutdown_timeout=1.0)
        self._limiter = limiter
        self._tls = tls
        self._idle = idle
        self._header_bytes = header_bytes
        self._servers: list[asyncio.Server] = []
        self.descriptors: list[int] = []  # of the listening sockets
        self.keep_alive = True
        self.is_crowded = False  # suspends `keep_alive`
        self._handshakes = TaskSet()

    async def _set_up(self) -> web.Server:
        await self._runner.setup()
        server = self._runner.server
        assert server is not None
        make_request = server.request_factory

        def request_factory(message: RawRequestMessage, *rest: Any) -> web.BaseRequest:
            keep_alive = self.keep_alive and not self.is_crowded
            return make_request(message if keep_alive else message._replace(should_close=True), *rest)

        server.request_factory = request_factory
        return server

    async def _connection_options(self) -> dict[str, Any]:
        loop = asyncio.get_running_loop()
        tls = self._tls
        connection = partial(
            _Connection,
            self._runner.server or await self._set_up(),
            loop=loop,
            keepalive_timeout=self._idle,
            max_field_size=self._header_bytes,
            lingering_time=LINGER_SECONDS,
            access_log=None,  # type: ignore[arg-type]  # aiohttp's own way to turn it off
            tcp_keepalive=False,  # inherited from the listening socket
        )
        return {
            "protocol_factory": self._limiter.protocol_factory(connection),
            "ssl": tls.context if tls else None,
            "ssl_handshake_timeout": HANDSHAKE_SECONDS if tls else None,
            "ssl_shutdown_timeout": 2.0 if tls else None,
        }

    async def open(
        self, host_port: tuple[str, int], flag: str, *, share: bool = False, inherited: Sequence[socket.socket] = ()
    ) -> str:
        """Listen at `host_port`, or on the `inherited` sockets, and return the URL. Raises Conflict.

        With `share`, other processes may use the port too.
        """
        sockets = inherited or bind(host_port, flag, share=share)
        url = announce_url(sockets[0], flag, has_tls=self._tls is not None)
        await self.serve(sockets)
        return url

    async def serve(self, sockets: Sequence[socket.socket]) -> None:
        """Accept connections on listening sockets."""
        listen = partial(asyncio.get_running_loop().create_server, backlog=BACKLOG, **await self._connection_options())
        self.descriptors = [sock.fileno() for sock in sockets]
        for sock in sockets:
            self._limiter.prepare(sock)
            copies = [sock.dup() for _ in range(ACCEPTORS - 1)]
            self._servers += [await listen(sock=acceptor) for acceptor in (sock, *copies)]

    async def serve_passed(self, channel: socket.socket) -> None:
        """Serve the connections that another process accepts and passes over `channel`."""
        loop = asyncio.get_running_loop()
        options = await self._connection_options()

        async def connect(sock: socket.socket) -> None:
            with contextlib.suppress(OSError):  # such as a failed TLS handshake
                self._limiter.prepare(sock)
                await loop.connect_accepted_socket(sock=sock, **options)

        def receive() -> None:
            with contextlib.suppress(BlockingIOError):
                for _ in range(ACCEPTORS):
                    data, descriptors, _, _ = socket.recv_fds(channel, 1, 1)
                    if not data:
                        loop.remove_reader(channel.fileno())
                    for descriptor in descriptors:
                        self._handshakes.start(connect(socket.socket(fileno=descriptor)))

        loop.add_reader(channel.fileno(), receive)

    def stop_accepting(self) -> None:
        """Close the port, unless another process has its sockets too; open connections stay."""
        self.descriptors = []
        while self._servers:
            self._servers.pop().close()

    async def connections_closed(self) -> None:
        """Wait, after `stop_accepting`, until no connection is left. One counts only after its TLS handshake."""
        await asyncio.sleep(HANDSHAKE_SECONDS if self._tls else POLL_INTERVAL)
        while self._limiter.open:  # noqa: ASYNC110
            await asyncio.sleep(POLL_INTERVAL)

    async def close(self) -> None:
        """Close the port and every connection."""
        self.stop_accepting()
        await self._runner.cleanup()


def announce_url(sock: socket.socket, flag: str, *, has_tls: bool) -> str:
    """Return the URL of a listening socket, with a warning if other hosts reach it without TLS."""
    host, port = sock.getsockname()[:2]
    url = f"{'https' if has_tls else 'http'}://{in_url(host)}:{port}"
    if not has_tls and not only_this_host(host):
        hint = "API keys and responses travel unencrypted: configure TLS (docs/operate/security.md) or use a TLS proxy"
        log.warning("gateway.plain_http", listener=flag.removeprefix("--"), url=url, hint=hint)
    return url


class _Connection(web.RequestHandler):
    """Never echoes or logs what a client sent. aiohttp does both with bytes it cannot parse, which may be a prompt."""

    __slots__ = ()

    async def finish_response(
        self, request: web.BaseRequest, resp: web.StreamResponse, start_time: float | None
    ) -> tuple[web.StreamResponse, bool]:
        """Also discard the unread rest of a compressed body: aiohttp would inflate it without yielding to the loop."""
        result = await super().finish_response(request, resp, start_time)
        unread = request.content
        if not unread.is_eof() and "content-encoding" in request.headers:
            with contextlib.suppress(TimeoutError, web.RequestPayloadError, ConnectionError):
                async with asyncio.timeout(LINGER_SECONDS):
                    async for _ in unread.iter_any():
                        await asyncio.sleep(0)
            if not unread.is_eof():
                self.force_close()
        return result

    def handle_error(
        self,
        request: web.BaseRequest,
        status: int = 500,
        exc: BaseException | None = None,
        message: str | None = None,
    ) -> web.StreamResponse:
        """Return a 4xx for a malformed request. Errors of our own handlers never get here."""
        if request.writer.output_size > 0:
            raise ConnectionError("the response has already started")
        # after the colon, aiohttp's message repeats the client's bytes
        reason = (message or "").partition(":")[0].strip()[:100] or "cannot be parsed"
        log.debug("request.unreadable", why=reason)
        body = error_body(ErrorType.INVALID_REQUEST, f"malformed HTTP request: {reason}", code="malformed_http")
        response = json_response(body, status if status < 500 else 400)
        response.force_close()
        return response

    def log_exception(self, *args: Any, **kw: Any) -> None:
        log.debug("connection.broken", why=type(kw.get("exc_info")).__name__)
