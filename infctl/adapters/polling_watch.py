"""A watch for a store that has none: lists a prefix again and again, and yields the differences."""

import asyncio
import time
from collections.abc import AsyncGenerator, Awaitable, Callable

from infctl.domain.errors import RequestStoreUnavailable, StoreUnavailable
from infctl.ports.store import Alive, Events, Interrupted, RangeResult, Relist, WatchEvent, WatchItem

MIN_PAUSE = 0.2  # seconds: a dashboard still looks live
MAX_PAUSE = 10.0
PAUSE_FACTOR = 4  # times the duration of a listing, so that a large store is listed less often


async def watch_by_polling(
    list_keys: Callable[[], Awaitable[RangeResult]], revisions: dict[str, int] | None = None
) -> AsyncGenerator[WatchItem]:
    """`revisions` are those of the keys that the caller has; without them, the first item is a `Relist`."""
    pause = MIN_PAUSE
    interrupted = False
    while True:
        await asyncio.sleep(pause)
        started = time.monotonic()
        try:
            listing = await list_keys()
        except StoreUnavailable as error:
            if not interrupted:
                yield Interrupted(error.message, isinstance(error, RequestStoreUnavailable))
            interrupted = True
            continue
        interrupted = False
        pause = min(MAX_PAUSE, MIN_PAUSE + PAUSE_FACTOR * (time.monotonic() - started))
        previous = revisions
        revisions = {kv.key: kv.mod_revision for kv in listing.kvs}
        if previous is None:
            yield Relist(listing.kvs, listing.revision)
            continue
        events = [WatchEvent(key, None, listing.revision) for key in previous if key not in revisions]
        for kv in listing.kvs:
            if previous.get(kv.key) != kv.mod_revision:
                events.append(WatchEvent(kv.key, kv.value, kv.mod_revision, kv.create_revision, kv.lease))
        yield Events(tuple(events), listing.revision) if events else Alive(listing.revision)
