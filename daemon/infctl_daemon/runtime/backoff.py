"""The delays between the tries of a loop."""

from __future__ import annotations

from collections.abc import Iterator


def backoff(first: float, limit: float) -> Iterator[float]:
    """Yield `first`, and then twice as much each time, up to `limit`."""
    delay = first
    while True:
        yield delay
        delay = min(limit, 2 * delay)
