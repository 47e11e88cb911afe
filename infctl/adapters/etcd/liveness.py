"""Detects a dead peer on a silent stream: ping after a quiet period, then give up after a timeout.

A single timer is re-armed only when it fires, so events cost nothing. Time in which nobody reads the stream does not
count against the peer.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable

_BEAT_S = 0.5  # align the pings of idle streams: a wake-up costs more than a ping
DOUBT_S = 1.0  # timeout for a member that another caller has just given up on


class Liveness:
    """Calls `ask` after a quiet period, and `end` once if there is no response."""

    def __init__(self, patience: float, *, ask: Callable[[], None], end: Callable[[float], None]) -> None:
        """Start waiting for the response to the stream's creation."""
        self._loop = asyncio.get_running_loop()
        self.patience = patience
        self._ask = ask
        self._end = end
        self._asked = True
        self._reading = True
        self.postponed: Callable[[], float] = float  # returns a time; no ping is sent before the beat after it
        self._due = self._loop.time() + patience
        self._timer: asyncio.TimerHandle | None = self._loop.call_at(self._due, self._fire)

    def received(self) -> None:
        """Record a message; the reader is busy until it calls `waiting`."""
        self._asked = self._reading = False

    def waiting(self, quiet: float) -> None:
        """Resume reading; ping after `quiet` seconds of silence."""
        self._reading = True
        due = self._loop.time() + quiet
        self._set(due - due % _BEAT_S if quiet > 2 * _BEAT_S else due)

    def ping_now(self) -> None:
        """Ping now with a short timeout, because another call to this member failed."""
        if self._timer is None or not self._reading:
            return  # the next ping comes soon enough
        if not self._asked:
            self._asked = True
            self._ask()
            self._set(self._loop.time() + min(self.patience, DOUBT_S))
        elif (soon := self._loop.time() + DOUBT_S) < self._due:
            self._set(soon)

    def stop(self) -> None:
        timer = self._timer
        self._timer = None
        if timer is not None:
            timer.cancel()

    def _set(self, due: float) -> None:
        self._due = due
        if self._timer is not None and due < self._timer.when():
            self._timer.cancel()
            self._timer = self._loop.call_at(due, self._fire)

    def _fire(self) -> None:
        now = self._loop.time()
        if not self._reading:
            self._due = now + self.patience
        elif not self._asked and (later := (self.postponed() // _BEAT_S + 1) * _BEAT_S) > now:
            self._due = max(self._due, later)
        elif now >= self._due:
            if self._asked:
                self._timer = None
                self._end(self.patience)
                return
            self._asked = True
            self._ask()
            self._due = now + self.patience
        self._timer = self._loop.call_at(self._due, self._fire)
