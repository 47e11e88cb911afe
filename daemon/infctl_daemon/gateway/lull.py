"""Work that can wait a moment does so until the frames of an engine's step are through, and so holds none of them up.

An engine says a token of all its streams at once, and then nothing until its next step. Kept true: nothing waits longer
than `PATIENCE`, as frames of many engines leave no lull; while nobody waits, frames cost no timer.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Callable

QUIET = 0.001  # seconds without a frame
PATIENCE = 0.015


class Lull:
    """Of one event loop."""

    def __init__(self) -> None:
        self.awaited = 0  # first tokens: an engine prefills between two steps, so they come right behind the frames
        self._heard = -math.inf
        self._count = 0  # frames of this step
        self._waiting: list[Callable[[], None]] = []
        self._latest: asyncio.TimerHandle | None = None
        self._look: asyncio.TimerHandle | None = None

    def then(self, work: Callable[[], None]) -> None:
        """When the next lull begins: of one that is under way little may be left. At once where no frames come."""
        if time.monotonic() - self._heard > PATIENCE:
            work()
            return
        if not self._waiting:
            self._latest = asyncio.get_running_loop().call_later(PATIENCE, self._begin)
        self._waiting.append(work)

    async def wait(self) -> None:
        """As `then`."""
        begun = asyncio.Event()
        self.then(begun.set)
        await begun.wait()

    def frames(self, began: float, count: int, streams: int) -> None:
        """So many were dealt with since `began` (`time.monotonic`). Once there was one for each of the `streams` the
        step is through, unless a first token is awaited: to wait for silence would waste much of the lull.
        """
        self._count = count if began - self._heard >= QUIET else self._count + count
        self._heard = time.monotonic()
        if self._count >= streams and not self.awaited:
            self._count = 0
            if self._waiting:
                self._begin()
        elif self._waiting and self._look is None:
            self._listen()

    def _listen(self) -> None:
        self._look = asyncio.get_running_loop().call_later(QUIET, self._looked)

    def _looked(self) -> None:
        if time.monotonic() - self._heard >= QUIET:  # uvloop's timers may be a millisecond early
            self._begin()
        else:
            self._listen()

    def _begin(self) -> None:
        for timer in (self._latest, self._look):
            if timer is not None:
                timer.cancel()
        waiting, self._waiting, self._look = self._waiting, [], None
        for work in waiting:
            work()
