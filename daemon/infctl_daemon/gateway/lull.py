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
        self._heard = -math.inf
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

    def frames(self, now: float) -> None:
        """Some came, at this moment of `time.monotonic`."""
        self._heard = now
        if self._waiting and self._look is None:
            self._look = asyncio.get_running_loop().call_later(QUIET, self._looked, now)

    def _looked(self, before: float) -> None:
        self._look = None
        if self._heard == before and time.monotonic() - before >= QUIET:  # uvloop's timers may be a millisecond early
            self._begin()
        else:
            self.frames(self._heard)

    def _begin(self) -> None:
        for timer in (self._latest, self._look):
            if timer is not None:
                timer.cancel()
        waiting, self._waiting, self._look = self._waiting, [], None
        for work in waiting:
            work()
