"""Connections to engines that were opened in advance, so that a request does not wait for one.

Kept true: each is used once, and never an old one: SGLang closes what has been idle for 5 s. There is one at most for
an address, opened when the engine begins an answer, and none where nobody asks. What becomes of it before it is taken
means nothing: whoever finds none connects, and is told what that says of the engine. One that ends after it was taken
is as any other that ends without an answer.
"""

from __future__ import annotations

import asyncio
import contextlib

KEPT = 3.0  # seconds
PATIENCE = 1.0

Address = tuple[str, int]


class Spares:
    """Of one event loop."""

    def __init__(self) -> None:
        self._ready: dict[Address, asyncio.Transport] = {}
        self._opening: dict[Address, asyncio.Task[None]] = {}

    def take(self, host: str, port: int) -> asyncio.Transport | None:
        """An open connection, whose protocol the caller sets. The next one is there once it is renewed."""
        found = self._ready.pop((host, port), None)
        return None if found is None or found.is_closing() else found

    def renew(self, host: str, port: int) -> None:
        """One was taken, or none was there."""
        at = host, port
        if at not in self._opening and at not in self._ready:
            self._opening[at] = asyncio.get_running_loop().create_task(self._open(at))

    def close(self) -> None:
        for task in self._opening.values():
            task.cancel()
        for transport in self._ready.values():
            transport.abort()
        self._ready.clear()

    async def _open(self, at: Address) -> None:
        try:
            with contextlib.suppress(OSError):
                async with asyncio.timeout(PATIENCE):
                    transport, _ = await asyncio.get_running_loop().create_connection(asyncio.Protocol, *at)
                self._ready[at] = transport
                asyncio.get_running_loop().call_later(KEPT, self._too_old, at, transport)
        finally:
            del self._opening[at]

    def _too_old(self, at: Address, transport: asyncio.Transport) -> None:
        if self._ready.get(at) is transport:
            del self._ready[at]
            transport.abort()
