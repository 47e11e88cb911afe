"""Aligns periodic work to shared ticks of the monotonic clock.

On an idle daemon, waking the event loop costs more than most polls do, so all pollers wake together.
"""

from __future__ import annotations

import asyncio

_TOO_SOON = 0.001  # a timer may fire slightly early; do not return the same tick twice


def last_tick(by: float, every: float) -> float:
    """Return the last multiple of `every` at or before `by`, on the loop's clock."""
    return by - by % every


async def next_tick(every: float) -> None:
    """Sleep until the next multiple of `every` seconds."""
    now = asyncio.get_running_loop().time()
    left = last_tick(now + every, every) - now
    await asyncio.sleep(left if left > _TOO_SOON else left + every)
