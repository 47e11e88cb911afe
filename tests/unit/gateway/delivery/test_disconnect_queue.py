"""A mass disconnect does not delay the remaining clients."""

import asyncio
import time
from itertools import pairwise

from infctl_daemon.gateway.delivery.disconnect_queue import DisconnectQueue
from tests.support.clients.stream_client import until


async def test_mass_disconnect_is_ordered_and_yields() -> None:
    queue = DisconnectQueue()
    loop = asyncio.get_running_loop()
    handled: list[int] = []
    counts: list[int] = []

    def leave(number: int) -> None:
        time.sleep(0.001)
        handled.append(number)

    def record_count() -> None:
        counts.append(len(handled))
        if len(handled) < 300:
            loop.call_soon(record_count)

    record_count()
    for number in range(300):
        queue.take(lambda number=number: leave(number))  # type: ignore[misc]
    await until(lambda: len(handled) == 300, 20, "all have left")
    assert handled == list(range(300))
    assert max(b - a for a, b in pairwise(counts)) <= 20, "those who stay had their turns between"


async def test_single_disconnect_is_handled_at_once() -> None:
    queue = DisconnectQueue()
    handled = []
    for _ in range(50):
        queue.take(lambda: time.sleep(0.001))
    for _ in range(100):
        await asyncio.sleep(0)
    queue.take(lambda: handled.append("one"))
    assert handled == ["one"]
