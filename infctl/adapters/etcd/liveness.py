"""Detects a dead peer on a silent stream: ping after a quiet period, then give up after a timeout.

A single timer is re-armed only when it fires, so events cost nothing. Time in which nobody reads the stream does not
count against the peer.
"""

import asyncio
from collections.abc import Callable

_TICK_S = 0.5  # align the pings of idle streams: a wake-up costs more than a ping
DOUBT_S = 1.0  # timeout for a member that another caller has just given up on


class Liveness:
    """Calls `ping` after a quiet period, and `on_timeout` once if there is no response."""

    def __init__(self, timeout: float, *, ping: Callable[[], None], on_timeout: Callable[[float], None]) -> None:
        """Start waiting for the response to the stream's creation."""
        self._loop = asyncio.get_running_loop()
        self.timeout = timeout
        self._ping = ping
        self._on_timeout = on_timeout
        self._awaits_response = True
        self._reading = True
        self.postponed_until: Callable[[], float] = float  # returns a time; no ping is sent before the tick after it
        self._due = self._loop.time() + timeout
        self._timer: asyncio.TimerHandle | None = None
        self._arm()

    def mark_received(self) -> None:
        """Record a message; the reader is busy until it calls `start_waiting`."""
        self._awaits_response = self._reading = False

    def start_waiting(self, quiet: float) -> None:
        """Resume reading; ping after `quiet` seconds of silence."""
        self._reading = True
        due = self._loop.time() + quiet
        self._set_deadline(due - due % _TICK_S if quiet > 2 * _TICK_S else due)

    def ping_now(self) -> None:
        """Ping now with a short timeout, because another call to this member failed."""
        if self._timer is None or not self._reading:
            return  # the next ping comes soon enough
        if not self._awaits_response:
            self._awaits_response = True
            self._ping()
            self._set_deadline(self._loop.time() + min(self.timeout, DOUBT_S))
        elif (deadline := self._loop.time() + DOUBT_S) < self._due:
            self._set_deadline(deadline)

    def stop(self) -> None:
        timer = self._timer
        self._timer = None
        if timer is not None:
            timer.cancel()

    def _set_deadline(self, due: float) -> None:
        self._due = due
        if self._timer is not None and due < self._fires_at:
            self._timer.cancel()
            self._arm()

    def _arm(self) -> None:
        self._fires_at = self._due  # under uvloop, the handle of a timer that is already due has no `when`
        self._timer = self._loop.call_at(self._due, self._on_timer)

    def _on_timer(self) -> None:
        now = self._loop.time()
        if not self._reading:
            self._due = now + self.timeout
        elif not self._awaits_response and (next_tick := (self.postponed_until() // _TICK_S + 1) * _TICK_S) > now:
            self._due = max(self._due, next_tick)
        elif now >= self._due:
            if self._awaits_response:
                self._timer = None
                self._on_timeout(self.timeout)
                return
            self._awaits_response = True
            self._ping()
            self._due = now + self.timeout
        self._arm()
