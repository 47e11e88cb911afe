"""When each launch was last heard, and whether we slept before: the only questions that every frame asks first."""

from __future__ import annotations

import math
from collections.abc import Callable


class Heard:
    """`last`: by launch. `awake_until` is moved on by the clock; a frame after it calls `on_wake` first."""

    def __init__(self, now: Callable[[], float]) -> None:
        self.last: dict[str, float] = {}
        self.awake_until = math.inf
        self.on_wake: Callable[[], None] = lambda: None
        self._now = now

    def awake(self) -> float:
        """Frames came; returns the moment."""
        now = self._now()
        if now > self.awake_until:
            self.on_wake()
        return now

    def frame(self, launch: str) -> float:
        """One came; returns the moment."""
        self.last[launch] = now = self.awake()
        return now
