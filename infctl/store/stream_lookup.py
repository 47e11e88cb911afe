"""Looks up a stream that may not be in the store yet: a client learns its id before the gateway has written it."""

import asyncio
from collections.abc import Awaitable, Callable

from infctl.domain.ids import is_stream_id, made_at
from infctl.store import stamp

BATCH_SECONDS = 0.1  # seconds that a gateway may batch stream updates; a transaction costs as much as a request
YOUNG = 10.0  # seconds: an id is made before the admission wait, and by another host's clock
# seconds between reads; the first is enough unless the gateway or etcd is slow
PAUSES = (2 * BATCH_SECONDS, 0.3, 0.5, 1.0)


async def read_patiently[Found](
    stream_id: str, read: Callable[[], Awaitable[Found]], *, after_outage: bool = False
) -> Found:
    """Call `read`; if it finds nothing and the record may still be unwritten, retry for two seconds."""
    result = await read()
    if result or not is_stream_id(stream_id):
        return result
    is_recent = abs(stamp.now_ms() - made_at(stream_id)) <= YOUNG * 1000.0
    if not is_recent and not after_outage:
        return result
    for pause in PAUSES:
        await asyncio.sleep(pause)
        if result := await read():
            break
    return result
