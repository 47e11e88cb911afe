"""Waits for a change in etcd without polling."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from contextlib import aclosing

from infctl.ports.request_store import RequestStore
from infctl.ports.store import Events, Relist


async def wait_for_change(store: RequestStore, prefixes: Iterable[str], since: int, seconds: float) -> int:
    """Return the revision of the first change under any prefix after `since`, or `since` on a timeout."""
    watches = [asyncio.create_task(_first(store, prefix, since), name="watch") for prefix in prefixes]
    try:
        done, _ = await asyncio.wait(watches, timeout=seconds, return_when=asyncio.FIRST_COMPLETED)
        return max((watch.result() for watch in done), default=since)
    finally:
        for watch in watches:
            watch.cancel()
        await asyncio.gather(*watches, return_exceptions=True)


async def _first(store: RequestStore, prefix: str, since: int) -> int:
    async with aclosing(store.watch(prefix, start_revision=since + 1)) as items:  # type: ignore[type-var]
        async for item in items:
            if isinstance(item, Events | Relist):
                return item.revision
    return since
