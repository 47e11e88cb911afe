"""The HTTP server of the daemon's read-only API.

A port that is in use is logged and retried; supervision continues. Connections are limited to `MAX_CONNECTIONS`, and
silent ones are closed.

If the API is on loopback and the engines are not, a second listener at the engines' address serves the routes for
gateways. Those take an engine key, so that listener uses the engines' certificate, if any.
"""

import asyncio
import contextlib
import errno
from collections.abc import Callable

from aiohttp import web
from aiohttp.typedefs import Handler

from infctl.adapters.peer_user import is_from_owner
from infctl.config.host_address import LOOPBACK, in_url, is_loopback
from infctl.config.security.read_api import ReadApi
from infctl.ports.tls import TlsFiles
from infctl_daemon.node.api.errors import ApiError
from infctl_daemon.node.api.node_status import NodeReporter
from infctl_daemon.node.api.routes import ReadApiRoutes
from infctl_daemon.runtime.connection_limiter import ConnectionLimiter
from infctl_daemon.runtime.log import Logger
from infctl_daemon.runtime.read_access import ReadAccess
from infctl_daemon.runtime.server_tls import ServerTls

MAX_CONNECTIONS = 256
REQUEST_TIMEOUT = 10.0  # seconds for a new connection to send a request
KEEP_ALIVE_SECONDS = 15.0
RETRY_SECONDS = 5.0


@web.middleware
async def _keep_logs_private(request: web.Request, handler: Handler) -> web.StreamResponse:
    """On an API without authentication, give engine output, which can quote prompts, only to this user and root."""
    resource = request.match_info.route.resource
    has_engine_output = resource is not None and resource.canonical.endswith(("/log", "/bundle"))
    if has_engine_output and not is_from_owner(request.transport):
        message = "only root and the daemon's user can read engine logs; use sudo, or set readApi.tokenFile"
        raise ApiError(403, "unauthorized", message)
    return await handler(request)


class _Listener:
    """One listening socket. `url` is "" until it listens."""

    def __init__(
        self, build_app: Callable[[ConnectionLimiter], web.Application], tls: ServerTls | None, owner_only: bool = False
    ) -> None:
        self._tls = tls
        self._limiter = ConnectionLimiter(MAX_CONNECTIONS, REQUEST_TIMEOUT, tls, owner_only=owner_only)
        self.app = build_app(self._limiter)
        self._runner = web.AppRunner(
            self.app,
            access_log=None,
            handler_cancellation=True,
            shutdown_timeout=0.5,
            keepalive_timeout=KEEP_ALIVE_SECONDS,
            lingering_time=1.0,
        )
        self._server: asyncio.Server | None = None
        self.port = 0
        self.url = ""

    async def open(self, host: str, port: int, advertise: str = "") -> None:
        """Raises OSError."""
        if self._runner.server is None:
            await self._runner.setup()
        self._server = await asyncio.get_running_loop().create_server(
            self._limiter.protocol_factory(self._runner.server),
            host,
            port,
            ssl=self._tls.context if self._tls else None,
            ssl_handshake_timeout=5.0 if self._tls else None,
            ssl_shutdown_timeout=1.0 if self._tls else None,
        )
        host, self.port = self._server.sockets[0].getsockname()[:2]
        scheme = "https" if self._tls else "http"
        address = advertise or f"{in_url(host)}:{self.port}"
        self.url = f"{scheme}://{address}"

    async def close(self) -> None:
        if self._server is not None:
            self._server.close()
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(2.0):
                await self._runner.cleanup()


class ReadApiServer:
    """Calls `on_listening(url, url for gateways)` whenever a listener opens."""

    def __init__(
        self,
        api: ReadApi,
        reporter: NodeReporter,
        log: Logger,
        on_listening: Callable[[str, str], None],
        engines_at: str = LOOPBACK,
        engine_tls: TlsFiles | None = None,
    ) -> None:
        """Raises ConfigError."""
        self._api = api
        self._reporter = reporter
        self._log = log
        self._on_listening = on_listening
        self._engines_at = engines_at
        access = ReadAccess(api.token_file, api.tls, log, "the read API")
        tls = access.tls
        self._main = self._gateways = _Listener(
            lambda limiter: ReadApiRoutes(reporter, access, log, limiter.request_received).app(), tls, api.owner_only
        )
        if api.loopback and not api.advertise and not is_loopback(engines_at):
            files = TlsFiles(cert=engine_tls.cert, key=engine_tls.key) if engine_tls else None
            tls = ServerTls(files, log, "the read API for gateways") if files else None
            self._gateways = _Listener(
                lambda limiter: ReadApiRoutes(reporter, access, log, limiter.request_received).gateway_app(), tls
            )
        if not api.knows_operators:
            self._main.app.middlewares.append(_keep_logs_private)

    async def open(self) -> bool:
        """Try to open the listeners that are not open yet. Log a failure and return False."""
        api = self._api
        main = self._main
        gateways = self._gateways
        host = "127.0.0.1" if api.host == "localhost" else api.host
        try:
            if not main.url:
                await main.open(host, api.port, api.advertise)
                self._log.info("read API listening", url=main.url)
                if api.tls is None and not api.loopback:
                    hint = "tokens and engine output are sent unencrypted; set readApi.tls"
                    self._log.warning("the read API serves plain HTTP to other hosts", url=main.url, hint=hint)
                self._on_listening(main.url, main.url)
            if not gateways.url:
                host = self._engines_at
                await gateways.open(host, main.port)
                self._log.info("gateway routes listening", url=gateways.url)
                self._on_listening(main.url, gateways.url)
        except OSError as error:
            is_port_taken = error.errno == errno.EADDRINUSE
            self._log.error(
                "the read API cannot listen; supervision continues, retrying",
                listen=f"{host}:{main.port or api.port}",
                why=str(error),
                reason="PortTaken" if is_port_taken else "ReadApiUnavailable",
                hint="choose another readApi.listen; port 0 picks a free one",
            )
            return False
        return True

    async def run(self) -> None:
        """Retry until all listeners are open, then wait until cancelled. Failures are only logged."""
        while not self._gateways.url:
            await asyncio.sleep(RETRY_SECONDS)
            try:
                await self.open()
            except Exception:
                self._log.exception("the read API failed to start")
        await asyncio.Event().wait()

    async def close(self) -> None:
        for listener in {self._main, self._gateways}:
            await listener.close()
        self._reporter.close()
