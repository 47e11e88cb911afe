"""Follows an etcd prefix. After an error it backs off and lists the prefix again."""

import asyncio
from collections.abc import Callable, Sequence
from contextlib import aclosing

import structlog

from infctl.domain.backoff import backoff
from infctl.domain.errors import StoreError
from infctl.ports.store import Events, KeyValue, Relist, Store, WatchEvent
from infctl_daemon.gateway.routing.watcher import FIRST_RETRY_SECONDS, MAX_RETRY_SECONDS

log = structlog.get_logger()

type Changes = Sequence[KeyValue | WatchEvent]


async def follow(store: Store, prefix: str, clear: Callable[[], None], apply: Callable[[Changes], None]) -> None:
    """Pass the prefix's keys, oldest first, and later events to `apply`, until cancelled. `clear` precedes a list."""

    def replace(kvs: Sequence[KeyValue]) -> None:
        clear()
        apply(sorted(kvs, key=lambda kv: kv.create_revision))

    delays = backoff(FIRST_RETRY_SECONDS, MAX_RETRY_SECONDS)
    while True:
        try:
            listing = await store.range(prefix)
            delays = backoff(FIRST_RETRY_SECONDS, MAX_RETRY_SECONDS)
            replace(listing.kvs)
            watch = store.watch(prefix, start_revision=listing.revision + 1)
            async with aclosing(watch) as updates:
                async for update in updates:
                    if isinstance(update, Relist):
                        replace(update.kvs)
                    elif isinstance(update, Events):
                        apply(update.events)
        except StoreError as error:
            log.debug("store.unavailable", prefix=prefix, why=error.message)
        await asyncio.sleep(next(delays))
