"""Handles disconnects in small batches, so that a mass disconnect does not delay other streams.

Each costs an abort, a record and an event per stream. They are handled in order, and a single one at once.
"""

import asyncio
from collections import deque
from collections.abc import Callable

SLICE_SECONDS = 0.005  # seconds per loop iteration


class DisconnectQueue:
    """Runs callbacks now, or in a later loop iteration once the time slice is used up."""

    def __init__(self) -> None:
        self._waiting: deque[Callable[[], None]] = deque()
        self._slice_end = 0.0
        self._scheduled = False

    def take(self, callback: Callable[[], None]) -> None:
        loop = asyncio.get_running_loop()
        if not self._scheduled:
            self._scheduled = True
            self._slice_end = loop.time() + SLICE_SECONDS
            loop.call_soon(self._run_slice)
        if self._waiting or loop.time() >= self._slice_end:
            self._waiting.append(callback)
        else:
            callback()

    def _run_slice(self) -> None:
        loop = asyncio.get_running_loop()
        self._slice_end = loop.time() + SLICE_SECONDS
        self._scheduled = bool(self._waiting)
        if self._scheduled:
            loop.call_soon(self._run_slice)
        while self._waiting and loop.time() < self._slice_end:
            self._waiting.popleft()()
