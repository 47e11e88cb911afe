"""Handles disconnects in small batches, so that a mass disconnect does not delay other streams.

Each costs an abort, a record and an event per stream. They are handled in order, and a single one at once.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable

SLICE = 0.005  # seconds per loop iteration


class DisconnectQueue:
    """Runs callbacks now, or in a later loop iteration once the time slice is used up."""

    def __init__(self) -> None:
        self._waiting: deque[Callable[[], None]] = deque()
        self._until = 0.0
        self._scheduled = False

    def take(self, callback: Callable[[], None]) -> None:
        loop = asyncio.get_running_loop()
        if not self._scheduled:
            self._scheduled = True
            self._until = loop.time() + SLICE
            loop.call_soon(self._next)
        if self._waiting or loop.time() >= self._until:
            self._waiting.append(callback)
        else:
            callback()

    def _next(self) -> None:
        loop = asyncio.get_running_loop()
        self._until = loop.time() + SLICE
        self._scheduled = bool(self._waiting)
        if self._scheduled:
            loop.call_soon(self._next)
        while self._waiting and loop.time() < self._until:
            self._waiting.popleft()()
