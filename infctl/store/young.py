"""A client has the id of its stream before the store has: who is asked for a young one does not deny it at once."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import TypeVar

from infctl.domain.ids import is_stream_id, made_at
from infctl.store import stamp

LEISURE = 0.1  # seconds that a gateway may let news of a stream wait for more: a transaction costs what a request does
YOUNG = 10.0  # seconds: an id is made before the wait for admission, and by another host's clock
WRITTEN = 2 * LEISURE  # seconds in which its gateway has told the store

Found = TypeVar("Found")


async def read_patiently(named: str, read: Callable[[], Awaitable[Found]]) -> Found:
    """What `read` finds of the stream; where that is nothing and it may be too early, what it finds a moment later."""
    found = await read()
    if found or not is_stream_id(named) or abs(stamp.now_ms() - made_at(named)) > YOUNG * 1000.0:
        return found
    await asyncio.sleep(WRITTEN)
    return await read()
