"""The engine's HTTP port, which an injected fault can close and reopen."""

import asyncio
import contextlib
import ssl

from aiohttp import web

from infctl_daemon.engine.sim.argv import Options

_KEEP_ALIVE_SECONDS = 5.0
_TLS_REFRESH_SECONDS = 0.5


class Listener:
    """Bound from `start` on, except while `listen(False)` is in force."""

    def __init__(self, options: Options) -> None:
        self._options = options
        self._runner: web.AppRunner | None = None
        self._site: web.TCPSite | None = None
        self._tls: ssl.SSLContext | None = None
        self._refreshing: asyncio.Task[None] | None = None

    async def start(self, app: web.Application) -> None:
        self._runner = web.AppRunner(
            app, access_log=None, keepalive_timeout=_KEEP_ALIVE_SECONDS, handle_signals=False, handler_cancellation=True
        )
        await self._runner.setup()
        if self._options.ssl_certfile:
            self._tls = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
            self._load_certificate()
            if self._options.ssl_refresh:
                self._refreshing = asyncio.get_running_loop().create_task(self._refresh())
        await self.listen(True)

    def _load_certificate(self) -> None:
        assert self._tls is not None and self._options.ssl_certfile
        self._tls.load_cert_chain(self._options.ssl_certfile, self._options.ssl_keyfile)

    async def _refresh(self) -> None:
        """SGLang looks when the files change (0.5.23), which for a client is the same."""
        while True:
            await asyncio.sleep(_TLS_REFRESH_SECONDS)
            with contextlib.suppress(OSError):  # half of a pair: the other one is about to come
                self._load_certificate()

    async def listen(self, on: bool) -> None:
        if self._runner is None:
            return
        if on and self._site is None:
            self._site = web.TCPSite(
                self._runner, self._options.host, self._options.port, backlog=2048, ssl_context=self._tls
            )
            await self._site.start()
        elif not on and self._site is not None:
            await self._site.stop()
            self._site = None


async def serve_admin(app: web.Application, port: int | None) -> None:
    """The loopback port for faults, where one was asked for."""
    if port is None:
        return
    runner = web.AppRunner(app, access_log=None, handle_signals=False)
    await runner.setup()
    await web.TCPSite(runner, "127.0.0.1", port).start()
