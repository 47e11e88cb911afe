"""Who may be connected to a listener: so many at once, so many of one address, and nobody who asks nothing.

Kept true: one connection too many is told so and closed at once; one that has not delivered the head of a request in
time is closed; one whose client leaves untaken what it is sent is ended by the kernel, whatever it was sent.
"""

from __future__ import annotations

import asyncio
import socket
import time
from collections.abc import Callable
from itertools import takewhile
from typing import Any, cast

from infctl_daemon.runtime.server_tls import ServerTls

_FULL = b"HTTP/1.1 503 Service Unavailable\r\nretry-after: 1\r\ncontent-length: 0\r\nconnection: close\r\n\r\n"
GRAIN = 0.05  # seconds that who asks nothing may stay too long


class Door:
    """Times are seconds; `slow_client` 0: it may take for ever; `most_per_address` 0: no bound of its own."""

    def __init__(
        self,
        most: int,
        first_word: float,
        tls: ServerTls | None = None,
        *,
        slow_client: float = 0.0,
        most_per_address: int = 0,
    ) -> None:
        self._most = most
        self._first_word = first_word
        self._tls = tls
        self._slow_client = slow_client
        self._most_per_address = most_per_address
        self._of: dict[str, int] = {}
        self._silent: dict[asyncio.Protocol, tuple[float, asyncio.Transport]] = {}  # until when; the oldest first
        self._looks = False  # one timer is for all of them: most ask at once, and would wait for the making of theirs
        self.open = 0
        self.refused = 0
        self.on_knock: Callable[[], None] = lambda: None  # a turn of the loop before the connection is made

    def opened(self, server: Callable[[], asyncio.Protocol] | None) -> Callable[[], asyncio.Protocol]:
        """What `create_server` asks for a protocol; `server` makes those of the connections that are let in."""
        assert server is not None

        def enter() -> asyncio.Protocol:
            self.on_knock()
            if self._tls is not None:
                self._tls.refresh()
            return _Visit(self, server)

        return enter

    def prepare(self, listener: socket.socket) -> None:
        """Before it listens: what its connections have from it need not be said of each."""
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        if self._slow_client:
            listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, int(self._slow_client * 1000))

    def heard(self, protocol: Any) -> None:
        """The connection of this protocol has asked something."""
        self._silent.pop(protocol, None)

    def enter(self, transport: asyncio.Transport) -> str | None:
        """Count a connection; the address that it is counted under, or None where it is one too many."""
        peer = transport.get_extra_info("peername") if self._most_per_address else None
        address = str(peer[0]) if peer else ""
        count = self._of.get(address, 0)
        if self.open >= self._most or 0 < self._most_per_address <= count:
            self.refused += 1
            return None
        self.open += 1
        self._of[address] = count + 1
        return address

    def await_word(self, protocol: asyncio.Protocol, transport: asyncio.Transport) -> None:
        self._silent[protocol] = time.monotonic() + self._first_word, transport
        if not self._looks:
            self._look()

    def _look(self) -> None:
        """End those whose time is over, and come back when the next one's is."""
        now, silent = time.monotonic(), self._silent
        for protocol in list(takewhile(lambda one: silent[one][0] <= now, silent)):
            silent.pop(protocol)[1].abort()
        self._looks = bool(silent)
        if silent:
            until, _ = next(iter(silent.values()))
            asyncio.get_running_loop().call_later(max(until - now, GRAIN), self._look)

    def leave(self, protocol: asyncio.Protocol, address: str) -> None:
        self.heard(protocol)
        self.open -= 1
        self._of[address] -= 1
        if not self._of[address]:
            del self._of[address]


class _Visit(asyncio.Protocol):
    """One connection: everything is passed on to the server's own protocol, once the door has let it in."""

    __slots__ = ("_address", "_door", "_inner", "_make")

    def __init__(self, door: Door, make: Callable[[], asyncio.Protocol]) -> None:
        self._door = door
        self._make = make
        self._address = ""
        self._inner: asyncio.Protocol | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        transport = cast("asyncio.Transport", transport)  # uvloop's are none by name
        if (address := self._door.enter(transport)) is None:
            transport.write(_FULL)
            transport.close()
            return
        self._address, self._inner = address, self._make()
        self._door.await_word(self._inner, transport)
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
            self._door.leave(self._inner, self._address)
            self._inner.connection_lost(exc)
