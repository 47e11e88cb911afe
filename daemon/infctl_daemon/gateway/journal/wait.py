"""Waits for a change in etcd without polling."""

import asyncio
from collections.abc import Iterable
from contextlib import aclosing

from infctl.ports.request_store import RequestStore
from infctl.ports.store import Events, Relist
from infctl_daemon.runtime.tasks import cancel_and_wait


async def wait_for_change(store: RequestStore, prefixes: Iterable[str], since: int, seconds: float) -> int:
    """Return the revision of the first change under any prefix after `since`, or `since` on a timeout."""
    watches = [asyncio.create_task(_wait_for_revision(store, prefix, since), name="watch") for prefix in prefixes]
    try:
        done, _ = await asyncio.wait(watches, timeout=seconds, return_when=asyncio.FIRST_COMPLETED)
        return max((watch.result() for watch in done), default=since)
    finally:
        await cancel_and_wait(*watches)


async def _wait_for_revision(store: RequestStore, prefix: str, since: int) -> int:
    async with aclosing(store.watch(prefix, start_revision=since + 1)) as updates:
        async for update in updates:
            if isinstance(update, Events | Relist):
                return update.revision
    return since
