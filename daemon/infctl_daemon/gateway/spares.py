"""Idle connections to engines, so that a request does not wait for one: left by an answer, or opened in advance.

Kept true: an old one is never used: SGLang closes what has been idle for 5 s. One is opened when an engine begins an
answer and has none left, so there is none where nobody asks. What becomes of it before it is taken means nothing:
whoever finds none connects, and is told what that says of the engine. One that ends after it was taken is as any other
that ends without an answer.
"""

from __future__ import annotations

import asyncio
import contextlib
import socket
import struct
import time

from infctl_daemon.gateway.wire import Wires

KEPT = 3.0  # seconds
PATIENCE = 1.0
MOST = 32  # for one engine
BURST = 0.005  # seconds from one answer's beginning to the next

Address = tuple[str, int]
_SILENCE = struct.Struct("52xI")  # linux/tcp.h: `tcpi_last_data_recv`, in milliseconds


def _silent_for(transport: asyncio.Transport) -> float:
    """Seconds, by the kernel: a gateway that stood still reads the end of an answer long after it came."""
    info = transport.get_extra_info("socket").getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _SILENCE.size)
    return float(_SILENCE.unpack(info)[0]) / 1000.0


class _Idle(asyncio.Protocol):
    """What an engine says unasked must not be taken for the next answer."""

    def __init__(self, transport: asyncio.Transport, until: float) -> None:
        self.transport = transport
        self.until = until

    def data_received(self, data: bytes) -> None:
        self.transport.abort()


class Spares:
    """Of one event loop."""

    def __init__(self) -> None:
        self._ready: dict[Address, list[_Idle]] = {}  # the youngest last
        self._opening: dict[Address, asyncio.Task[None]] = {}
        self._sweeping: asyncio.TimerHandle | None = None
        self._asked = 0.0
        self.wires = Wires()  # for who finds none

    @property
    def empty(self) -> bool:
        return not any(self._ready.values())

    def has(self, at: Address) -> bool:
        """One that is young enough; the engine may have closed it."""
        ready = self._ready.get(at)
        return ready[-1].until > time.monotonic() if ready else False

    def take(self, at: Address) -> asyncio.Transport | None:
        """An open connection, whose protocol the caller sets."""
        while self.has(at):
            if not (transport := self._ready[at].pop().transport).is_closing():
                return transport
        return None

    def keep(self, at: Address, transport: asyncio.Transport) -> None:
        """One on which nothing is under way."""
        if _silent_for(transport) > PATIENCE:
            transport.abort()
            return
        idle = _Idle(transport, time.monotonic() + KEPT)
        transport.set_protocol(idle)
        ready = self._ready.setdefault(at, [])
        ready.append(idle)
        if len(ready) > MOST:
            ready.pop(0).transport.abort()
        self._sweep_later()

    def renew(self, at: Address) -> None:
        """One was taken, or none was there. In a burst none is opened: what the next one wins, all after it lose."""
        before, self._asked = self._asked, time.monotonic()
        if self._asked > before + BURST and at not in self._opening and not self.has(at):
            self._opening[at] = asyncio.get_running_loop().create_task(self._open(at))

    def close(self) -> None:
        for task in self._opening.values():
            task.cancel()
        if self._sweeping is not None:
            self._sweeping.cancel()
        self._sweep(ahead=KEPT)

    async def _open(self, at: Address) -> None:
        try:
            with contextlib.suppress(OSError):
                async with asyncio.timeout(PATIENCE):
                    transport, _ = await asyncio.get_running_loop().create_connection(asyncio.Protocol, *at)
                if not transport.is_closing():
                    self.keep(at, transport)
        finally:
            del self._opening[at]

    def _sweep_later(self) -> None:
        if self._ready and self._sweeping is None:
            self._sweeping = asyncio.get_running_loop().call_later(KEPT / 3, self._sweep)

    def _sweep(self, ahead: float = 0.0) -> None:
        self._sweeping, now = None, time.monotonic() + ahead
        for at, ready in list(self._ready.items()):
            while ready and ready[0].until <= now:
                ready.pop(0).transport.abort()
            if not ready:
                del self._ready[at]
        self._sweep_later()
