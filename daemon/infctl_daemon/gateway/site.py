"""The listeners of the gateway: connections come through a door, and one that others read in passing is said."""

from __future__ import annotations

import asyncio
from functools import partial

import structlog
from aiohttp import web

from infctl.config.host_address import in_url, only_this_host
from infctl.domain.errors import Conflict
from infctl_daemon.runtime.door import Door
from infctl_daemon.runtime.server_tls import ServerTls

BACKLOG = 1024
AT_ONCE = 4  # connections in a turn of the loop: libuv takes one from each file, however many wait there
log = structlog.get_logger()


class DoorSite(web.BaseSite):
    """Binds when it is started; `share`: other processes may listen on the port, too."""

    def __init__(
        self, runner: web.AppRunner, host: str, port: int, door: Door, tls: ServerTls | None, *, share: bool
    ) -> None:
        super().__init__(runner, ssl_context=tls.context if tls else None, backlog=BACKLOG)
        self._at = (host, port)
        self._door = door
        self._share = share
        self._twins: list[asyncio.Server] = []

    @property
    def name(self) -> str:
        return f"{self._at[0]}:{self._at[1]}"

    async def start(self) -> None:
        """Raises OSError."""
        await super().start()
        listen = partial(
            asyncio.get_running_loop().create_server,
            self._door.opened(self._runner.server),
            ssl=self._ssl_context,
            backlog=self._backlog,
            ssl_handshake_timeout=10.0 if self._ssl_context else None,
            ssl_shutdown_timeout=2.0 if self._ssl_context else None,
        )
        server = self._server = await listen(*self._at, reuse_port=self._share or None, start_serving=False)
        for listener in server.sockets:
            self._door.prepare(listener)
        await server.start_serving()
        for listener in server.sockets:
            for _ in range(AT_ONCE - 1):
                self._twins.append(await listen(sock=listener.dup()))

    async def stop(self) -> None:
        while self._twins:
            self._twins.pop().close()
        await super().stop()


async def open_port(
    runner: web.AppRunner,
    at: tuple[str, int],
    flag: str,
    door: Door,
    tls: ServerTls | None,
    *,
    share: bool = False,
) -> str:
    """Bind and serve; the address others reach. Raises Conflict when the port is taken: it may be free again soon."""
    await runner.setup()
    site = DoorSite(runner, *at, door, tls, share=share)
    try:
        await site.start()
    except OSError as error:
        raise Conflict(
            f"{flag} {at[0]}:{at[1]}: {error.strerror}",
            reason="PortTaken",
            hint="choose another port, or 0 for a free one",
        ) from None
    host, port = runner.addresses[0][:2]
    url = f"{'https' if tls else 'http'}://{in_url(host)}:{port}"
    if tls is None and not only_this_host(at[0]):
        hint = (
            "keys and answers can be read on the way: give it a certificate (docs/security.md), or a proxy that has one"
        )
        log.warning("gateway.plain_http", listener=flag.removeprefix("--"), url=url, hint=hint)
    return url
