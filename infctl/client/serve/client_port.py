"""Keeps the port of `infctl serve` open while its gateway restarts, so that new connections wait (ADR 40)."""

import asyncio
import contextlib
import socket

from infctl.adapters.listening import bind
from infctl.client.local.cluster import responds
from infctl.config.host_address import in_url
from infctl.domain.errors import ConfigError, Conflict

START_SECONDS = 45.0  # a slow start takes 17 s, and proxies commonly give up after 60 s


def _find_free_port(host: str) -> int:
    """A socket that was bound to port 0 would give its port up when it is shut down."""
    sockets = bind((host, 0), "--port")
    port: int = sockets[0].getsockname()[1]
    for sock in sockets:
        sock.close()
    return port


class ClientPort:
    """Raises ConfigError if the gateway could not listen, before any model is loaded."""

    def __init__(self, host: str, port: int) -> None:
        try:
            self.sockets = tuple(bind((host, port or _find_free_port(host)), "--port"))
        except (Conflict, TypeError, UnicodeError) as error:
            reason = str(getattr(error.__context__, "strerror", None) or error).partition(" (while")[0]
            message = f"cannot listen on {in_url(host)}:{port}: {reason}"
            raise ConfigError(message, reason="PortTaken", hint="choose another --port or --host") from None
        self._wait: asyncio.Task[None] | None = None

    def await_gateway(self, url: str) -> None:
        """Refuse connections unless the gateway answers in time. If it starts after all, it listens again."""
        if self._wait is None or self._wait.done():
            self._wait = asyncio.create_task(self._refuse_unless_answered(url))

    async def _refuse_unless_answered(self, url: str) -> None:
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(START_SECONDS):
                while not await responds(url, "/health", START_SECONDS):  # noqa: ASYNC110
                    await asyncio.sleep(1.0)
                return
        for sock in self.sockets:
            with contextlib.suppress(OSError):
                sock.shutdown(socket.SHUT_RD)  # unlike `close`, this also ends the gateway's copy

    def close(self) -> None:
        """Leave the port to the gateway that runs now."""
        if self._wait is not None:
            self._wait.cancel()
        for sock in self.sockets:
            sock.close()
