"""When each launch last sent a frame, and detection of process pauses. Every frame passes through here."""

import math
from collections.abc import Callable


class LastSeen:
    """`frame_at` is keyed by launch. A timer advances `awake_until`; a later frame calls `on_wake` first."""

    def __init__(self, now: Callable[[], float]) -> None:
        self.frame_at: dict[str, float] = {}
        self.awake_until = math.inf
        self.woke_at = -math.inf  # after the latest pause
        self.on_wake: Callable[[], None] = lambda: None
        self.probe_due_at = math.inf  # of `server.shedding`
        self._now = now

    @property
    def delay(self) -> float:
        """For how many seconds frames may have been waiting for this process to read them."""
        return max(0.0, self._now() - self.probe_due_at)

    def awake(self) -> float:
        """Check for a process pause, and return the current time."""
        now = self._now()
        if now > self.awake_until:
            self.on_wake()
        return now

    def frame(self, launch: str) -> float:
        """Record a frame, and return the current time."""
        self.frame_at[launch] = now = self.awake()
        return now
