"""A mass disconnect does not delay the remaining clients."""

from __future__ import annotations

import asyncio
import time
from itertools import pairwise

from infctl_daemon.gateway.delivery.disconnect_queue import DisconnectQueue
from tests.support.clients.stream_client import until


async def test_many_who_go_at_once_leave_in_their_order_over_many_turns_of_the_loop() -> None:
    queue = DisconnectQueue()
    loop = asyncio.get_running_loop()
    left: list[int] = []
    turns: list[int] = []

    def leave(number: int) -> None:
        time.sleep(0.001)
        left.append(number)

    def turn() -> None:
        turns.append(len(left))
        if len(left) < 300:
            loop.call_soon(turn)

    turn()
    for number in range(300):
        queue.take(lambda number=number: leave(number))  # type: ignore[misc]
    await until(lambda: len(left) == 300, 20, "all have left")
    assert left == list(range(300))
    assert max(b - a for a, b in pairwise(turns)) <= 20, "those who stay had their turns between"


async def test_who_goes_alone_leaves_at_once_also_after_many_did() -> None:
    queue = DisconnectQueue()
    left = []
    for _ in range(50):
        queue.take(lambda: time.sleep(0.001))
    for _ in range(100):
        await asyncio.sleep(0)
    queue.take(lambda: left.append("one"))
    assert left == ["one"]
