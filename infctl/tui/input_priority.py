"""Gives key presses priority over data updates."""

from __future__ import annotations

CALM = 0.25  # seconds allowed for painting the result of a key press
MOST = 0.5  # longest delay of one update, in seconds


def wait_for_keys(now: float, key_at: float, began: float) -> float:
    """Return how long to delay an update that started at `began`. Holding a key down cannot starve it."""
    return max(0.0, min(key_at + CALM, began + MOST) - now)
