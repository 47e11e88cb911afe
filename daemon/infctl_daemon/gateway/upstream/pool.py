"""The connection pool: idle connections to engines, left by a finished response or opened in advance.

Connections expire before SGLang's 5 s idle timeout. One is opened when an engine starts a response and none is idle, so
an unused engine has none. Losing an idle connection is no evidence about the engine; losing one after it was taken is
an ordinary failed attempt.
"""

import asyncio
import contextlib
import socket
import ssl
import struct
import time

IDLE_TIMEOUT = 3.0  # seconds; SGLang closes an idle connection after 5
OPEN_TIMEOUT = 1.0  # together with IDLE_TIMEOUT, a second less than SGLang's 5 s
MAX_IDLE = 32  # per engine
BURST_SECONDS = 0.005  # seconds; responses that start closer together are a burst

Address = tuple[str, int]
_LAST_RECEIVED = struct.Struct("52xI")  # linux/tcp.h: `tcpi_last_data_recv`, in milliseconds


def _read_idle_seconds(transport: asyncio.Transport) -> float:
    """Return the idle seconds by the kernel's count, which stays correct across a process pause."""
    info = transport.get_extra_info("socket").getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _LAST_RECEIVED.size)
    return float(_LAST_RECEIVED.unpack(info)[0]) / 1000.0


class _Idle(asyncio.Protocol):
    """Drops a connection that receives data while idle, so that it is not mistaken for the next response."""

    def __init__(self, transport: asyncio.Transport, expires_at: float) -> None:
        self.transport = transport
        self.expires_at = expires_at

    def data_received(self, data: bytes) -> None:
        self.transport.abort()


class ConnectionPool:
    """Idle connections by address, for one event loop."""

    def __init__(self) -> None:
        self._idle: dict[Address, list[_Idle]] = {}  # newest last
        self._opening: dict[Address, asyncio.Task[None]] = {}
        self._sweep_timer: asyncio.TimerHandle | None = None
        self._renewed_at = 0.0

    def has(self, address: Address) -> bool:
        """Return whether an unexpired connection is pooled; the engine may have closed it."""
        connections = self._idle.get(address)
        return connections[-1].expires_at > time.monotonic() if connections else False

    def take(self, address: Address) -> asyncio.Transport | None:
        """Return an open connection, if any. The caller sets its protocol."""
        while self.has(address):
            if not (transport := self._idle[address].pop().transport).is_closing():
                return transport
        return None

    def put(self, address: Address, transport: asyncio.Transport) -> None:
        """Add a connection that has no request in flight."""
        if _read_idle_seconds(transport) > OPEN_TIMEOUT:
            transport.abort()
            return
        idle = _Idle(transport, time.monotonic() + IDLE_TIMEOUT)
        transport.set_protocol(idle)
        connections = self._idle.setdefault(address, [])
        connections.append(idle)
        if len(connections) > MAX_IDLE:
            connections.pop(0).transport.abort()
        self._sweep_later()

    def renew(self, address: Address, tls: ssl.SSLContext | None = None) -> None:
        """Open a connection in advance if none is idle. Skipped during a burst, where it would delay other requests."""
        previous_at = self._renewed_at
        self._renewed_at = time.monotonic()
        if self._renewed_at > previous_at + BURST_SECONDS and address not in self._opening and not self.has(address):
            self._opening[address] = asyncio.get_running_loop().create_task(self._open(address, tls))

    def close(self) -> None:
        for task in self._opening.values():
            task.cancel()
        if self._sweep_timer is not None:
            self._sweep_timer.cancel()
        self._sweep(ahead=IDLE_TIMEOUT)

    async def _open(self, address: Address, tls: ssl.SSLContext | None) -> None:
        loop = asyncio.get_running_loop()
        try:
            with contextlib.suppress(OSError):
                async with asyncio.timeout(OPEN_TIMEOUT):
                    transport, _ = await loop.create_connection(asyncio.Protocol, *address, ssl=tls)
                if not transport.is_closing():
                    self.put(address, transport)
        finally:
            del self._opening[address]

    def _sweep_later(self) -> None:
        if self._idle and self._sweep_timer is None:
            self._sweep_timer = asyncio.get_running_loop().call_later(IDLE_TIMEOUT / 3, self._sweep)

    def _sweep(self, ahead: float = 0.0) -> None:
        self._sweep_timer = None
        now = time.monotonic() + ahead
        for address, connections in list(self._idle.items()):
            while connections and connections[0].expires_at <= now:
                connections.pop(0).transport.abort()
            if not connections:
                del self._idle[address]
        self._sweep_later()
