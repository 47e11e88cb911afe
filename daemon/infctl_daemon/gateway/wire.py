"""Plain connections to engines that take their request in the same breath in which they are opened.

The event loop's own connections cost a task and three of its turns, in each of which a burst has other requests to
serve. Kept true, as of those: a protocol never hears of its connection's end during a call of its own, and the socket
is closed only after that; what the socket does not take waits in order.
"""

from __future__ import annotations

import asyncio
import errno
import select
import socket
from typing import Any

import structlog

PIECE = 64 * 1024
MOST = 64  # sockets in a turn of the loop
_STREAM = int(socket.SOCK_STREAM | socket.SOCK_NONBLOCK)
log = structlog.get_logger()


class Wires:
    """Of one event loop, which is asked to watch one file for all of them."""

    def __init__(self) -> None:
        self._epoll: select.epoll | None = None
        self._watched: dict[int, Wire] = {}

    def open(self, at: tuple[str, int], protocol: asyncio.Protocol) -> Wire | None:
        """Its first `write` has to follow. None where the host is a name, or the kernel will not even try: the event
        loop looks names up, and says why.
        """
        family = socket.AF_INET6 if ":" in at[0] else socket.AF_INET
        try:
            socket.inet_pton(family, at[0])
            if self._epoll is None:
                self._epoll = select.epoll()
                asyncio.get_running_loop().add_reader(self._epoll.fileno(), self._look)
            sock = socket.SocketType(family, _STREAM)
        except OSError:
            return None
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        if sock.connect_ex(at) not in (0, errno.EINPROGRESS):
            sock.close()
            return None
        return Wire(self, sock, protocol)

    def watch(self, wire: Wire, number: int, events: int) -> None:
        """From now on for these; 0: no more."""
        assert self._epoll is not None
        if events and number in self._watched:
            self._epoll.modify(number, events)
        elif events:
            self._epoll.register(number, events)
            self._watched[number] = wire
        elif self._watched.pop(number, None) is not None:
            self._epoll.unregister(number)

    def _look(self) -> None:
        assert self._epoll is not None
        for number, events in self._epoll.poll(0, MOST):
            if (wire := self._watched.get(number)) is not None:
                wire.ready(events)


class Wire(asyncio.Transport):
    """As much of a transport as an attempt needs. `connecting`: the other side has not taken a byte yet."""

    __slots__ = ("_closing", "_protocol", "_reading", "_sock", "_unsent", "_wires", "connecting")

    def __init__(self, wires: Wires, sock: socket.SocketType, protocol: asyncio.Protocol) -> None:
        self._wires, self._sock = wires, sock
        self._protocol: Any = protocol
        self._unsent = bytearray()
        self._closing = False
        self._reading = self.connecting = True

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        return self._sock if name == "socket" else default

    def set_protocol(self, protocol: asyncio.BaseProtocol) -> None:
        self._protocol = protocol

    def is_closing(self) -> bool:
        return self._closing

    def pause_reading(self) -> None:
        self._reading = False
        self._watch()

    def resume_reading(self) -> None:
        self._reading = True
        self._watch()

    def write(self, data: bytes | bytearray | memoryview) -> None:
        if data and not self._closing:
            self._unsent += data
            self._send()

    def abort(self) -> None:
        self._end(None)

    def ready(self, events: int) -> None:
        """What has come is read first: an engine may refuse a request that it has not taken whole."""
        if self._reading and events != select.EPOLLOUT:
            self._receive()
        if self._unsent:
            self._send()

    def _send(self) -> None:
        try:
            del self._unsent[: self._sock.send(self._unsent)]
            self.connecting = False
        except BlockingIOError:
            pass  # no room, or no connection yet
        except OSError as error:
            self._end(error)
        self._watch()

    def _receive(self) -> None:
        try:
            data = self._sock.recv(PIECE)
        except BlockingIOError:
            return
        except OSError as error:
            self._end(error)
            return
        if not data:
            self._end(None)
            return
        try:
            self._protocol.data_received(data)
        except Exception as error:  # one connection's trouble, and not the others'
            log.error("attempt.failed", exc_info=error)
            self._end(error)

    def _watch(self) -> None:
        if not self._closing:
            events = (select.EPOLLIN if self._reading else 0) | (select.EPOLLOUT if self._unsent else 0)
            self._wires.watch(self, self._sock.fileno(), events)

    def _end(self, error: Exception | None) -> None:
        if not self._closing:
            self._closing = True
            self._unsent.clear()
            self._wires.watch(self, self._sock.fileno(), 0)
            asyncio.get_running_loop().call_soon(self._lost, error)

    def _lost(self, error: Exception | None) -> None:
        protocol, self._protocol = self._protocol, None
        try:
            protocol.connection_lost(error)
        finally:
            self._sock.close()
