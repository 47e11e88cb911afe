"""Aligns periodic work to shared ticks of the monotonic clock.

On an idle daemon, waking the event loop costs more than most polls do, so all pollers wake together.
"""

import asyncio

_TOO_SOON = 0.001  # a timer may fire slightly early; do not return the same tick twice


def last_tick(moment: float, interval: float) -> float:
    """Return the last multiple of `interval` at or before `moment`, on the loop's clock."""
    return moment - moment % interval


async def next_tick(interval: float) -> None:
    """Sleep until the next multiple of `interval` seconds."""
    now = asyncio.get_running_loop().time()
    delay = last_tick(now + interval, interval) - now
    await asyncio.sleep(delay if delay > _TOO_SOON else delay + interval)
