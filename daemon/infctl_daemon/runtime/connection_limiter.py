"""Limits a listener's connections, in total and per address, and closes idle and stuck ones.

A connection over the limit gets a 503 and is closed. One that sends no request headers in time is closed too, and the
kernel ends one whose client stops reading.
"""

import asyncio
import socket
from collections.abc import Callable
from itertools import takewhile
from typing import Any, cast

from infctl.adapters.peer_user import is_from_owner
from infctl_daemon.runtime.server_tls import ServerTls

_OVERLOADED_RESPONSE = (
    b"HTTP/1.1 503 Service Unavailable\r\nretry-after: 1\r\ncontent-length: 0\r\nconnection: close\r\n\r\n"
)
_FORBIDDEN_RESPONSE = b"HTTP/1.1 403 Forbidden\r\ncontent-length: 0\r\nconnection: close\r\n\r\n"
TICKS_PER_TIMEOUT = 20


class ConnectionLimiter:
    """Times are in seconds. A `slow_client` or `per_address` of 0 means no limit."""

    def __init__(
        self,
        limit: int,
        header_timeout: float,
        tls: ServerTls | None = None,
        *,
        slow_client: float = 0.0,
        per_address: int = 0,
        owner_only: bool = False,
    ) -> None:
        self.owner_only = owner_only
        self._limit = limit
        self._header_timeout = header_timeout
        self._tls = tls
        self._slow_client = slow_client
        self._per_address = per_address
        self._open_by_address: dict[str, int] = {}
        self._deadlines: dict[asyncio.Protocol, tuple[int, asyncio.Transport]] = {}  # in ticks, oldest first
        self._ticks = 0
        self._timer_running = False  # one timer for all: creating one per connection would delay each request
        self.open = 0
        self.refused = 0

    def protocol_factory(self, server: Callable[[], asyncio.Protocol] | None) -> Callable[[], asyncio.Protocol]:
        """Return a protocol factory for `create_server`; `server` creates the protocols of accepted connections."""
        assert server is not None

        def create_protocol() -> asyncio.Protocol:
            if self._tls is not None:
                self._tls.refresh()
            return _LimitedConnection(self, server)

        return create_protocol

    def prepare(self, listener: socket.socket) -> None:
        """Set socket options before listening; connections inherit them."""
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        if self._slow_client:
            listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, int(self._slow_client * 1000))

    def request_received(self, protocol: Any) -> None:
        """Cancel the connection's header timeout."""
        self._deadlines.pop(protocol, None)

    def enter(self, transport: asyncio.Transport) -> str | None:
        """Count a connection and return the address that it counts under, or None if it is over the limit."""
        peer = transport.get_extra_info("peername") if self._per_address else None
        address = str(peer[0]) if peer else ""
        count = self._open_by_address.get(address, 0)
        if self.open >= self._limit or 0 < self._per_address <= count:
            self.refused += 1
            return None
        self.open += 1
        self._open_by_address[address] = count + 1
        return address

    def start_header_timeout(self, protocol: asyncio.Protocol, transport: asyncio.Transport) -> None:
        self._deadlines[protocol] = self._ticks + TICKS_PER_TIMEOUT + 1, transport  # the current tick is partly over
        if not self._timer_running:
            self._tick()

    def _tick(self) -> None:
        """Close the connections past their deadline, and schedule the next tick.

        A late tick counts once, so a busy event loop does not time out requests that it has yet to read.
        """
        self._ticks += 1
        deadlines = self._deadlines
        for protocol in list(takewhile(lambda waiting: deadlines[waiting][0] <= self._ticks, deadlines)):
            deadlines.pop(protocol)[1].abort()
        self._timer_running = bool(deadlines)
        if deadlines:
            asyncio.get_running_loop().call_later(self._header_timeout / TICKS_PER_TIMEOUT, self._tick)

    def leave(self, protocol: asyncio.Protocol, address: str) -> None:
        self.request_received(protocol)
        self.open -= 1
        self._open_by_address[address] -= 1
        if not self._open_by_address[address]:
            del self._open_by_address[address]


class _LimitedConnection(asyncio.Protocol):
    """Forwards everything to the server's protocol, once the limiter has accepted the connection."""

    __slots__ = ("_address", "_inner", "_limiter", "_make")

    def __init__(self, limiter: ConnectionLimiter, make: Callable[[], asyncio.Protocol]) -> None:
        self._limiter = limiter
        self._make = make
        self._address = ""
        self._inner: asyncio.Protocol | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        transport = cast("asyncio.Transport", transport)  # uvloop's transports do not subclass it
        if self._limiter.owner_only and not is_from_owner(transport):
            transport.write(_FORBIDDEN_RESPONSE)
            transport.close()
            return
        if (address := self._limiter.enter(transport)) is None:
            transport.write(_OVERLOADED_RESPONSE)
            transport.close()
            return
        self._address = address
        self._inner = self._make()
        self._limiter.start_header_timeout(self._inner, transport)
        self._inner.connection_made(transport)

    def data_received(self, data: bytes) -> None:
        if self._inner is not None:
            self._inner.data_received(data)

    def eof_received(self) -> bool | None:
        return self._inner.eof_received() if self._inner is not None else None

    def pause_writing(self) -> None:
        if self._inner is not None:
            self._inner.pause_writing()

    def resume_writing(self) -> None:
        if self._inner is not None:
            self._inner.resume_writing()

    def connection_lost(self, exc: Exception | None) -> None:
        if self._inner is not None:
            self._limiter.leave(self._inner, self._address)
            self._inner.connection_lost(exc)
