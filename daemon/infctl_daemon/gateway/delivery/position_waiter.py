"""Waits until a stream reaches the position that a reconnecting client reports.

After a takeover the client may be ahead of the journal, and the missing tokens are generated again. The waiter is a
subscriber that writes nothing.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Sequence

from infctl.domain.request.events import ErrorType
from infctl_daemon.gateway.streams.ports import Subscriber
from infctl_daemon.gateway.streams.stream import Stream


class PositionWaiter(Subscriber):
    """`reached` is set when the stream reaches `position` or ends."""

    def __init__(self, stream: Stream, position: int) -> None:
        self.reached = asyncio.Event()
        self._stream = stream
        self.position = position
        stream.close_fast_path()
        stream.subscribers.append(self)

    def tokens(self, ids: Sequence[int], text: str, position: int, crc: int, note: str) -> None:
        if note:
            self._stream.note = note  # leave it for subscribers that have a client
        if position >= self.position:
            self.reached.set()

    def finish(self, reason: str, matched: str | int | None, text: str) -> None:
        self.reached.set()

    def fail(self, error: ErrorType, message: str, code: str | None = None) -> None:
        self.reached.set()

    def disconnect(self) -> None:
        self.reached.set()


async def caught_up(behind: Sequence[tuple[Stream, int]], seconds: float) -> None:
    """Wait up to `seconds` until each stream has reached its position or ended."""
    waiters = [PositionWaiter(stream, position) for stream, position in behind]
    try:
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                for waiter in waiters:
                    await waiter.reached.wait()
    finally:
        for (stream, _), waiter in zip(behind, waiters, strict=True):
            if waiter in stream.subscribers:
                stream.subscribers.remove(waiter)
