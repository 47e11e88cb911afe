"""Waits until an answer has come as far as a client says it was, without a look at the clock.

A client may be ahead of what a gateway found in the store when it took the stream over: the tokens between are made
again. Whoever waits for them is a reader that shows nothing, so a token costs no more than it does for any reader.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Sequence
from typing import Any

from infctl.domain.request_events import ErrorType
from infctl_daemon.gateway.stream import Stream


class Lookout:
    """`reached` is set with token number `position` of the stream, or with its end."""

    def __init__(self, stream: Stream, position: int) -> None:
        self.reached = asyncio.Event()
        self._stream = stream
        self.position = position
        stream.close_lane()
        stream.parts.append(self)

    def tokens(self, ids: Sequence[int], text: str, position: int, crc: int, note: str) -> None:
        if note:
            self._stream.note = note  # meant for those who show it
        if position >= self.position:
            self.reached.set()

    def finish(self, reason: str, matched: str | int | None, text: str) -> None:
        self.reached.set()

    def fail(self, error: ErrorType, message: str, code: str | None = None) -> None:
        self.reached.set()

    def cut(self) -> None:
        self.reached.set()

    def hear(self, told: dict[str, Any]) -> None:
        """It shows nothing."""


async def caught_up(behind: Sequence[tuple[Stream, int]], seconds: float) -> None:
    """Until each of these streams has come to its position or to its end, or the time is over."""
    lookouts = [Lookout(stream, position) for stream, position in behind]
    try:
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                for one in lookouts:
                    await one.reached.wait()
    finally:
        for (stream, _), one in zip(behind, lookouts, strict=True):
            if one in stream.parts:
                stream.parts.remove(one)
