"""Follows an etcd prefix. After an error it backs off and lists the prefix again."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import aclosing

import structlog

from infctl.domain.errors import StoreError
from infctl.ports.store import Events, KeyValue, Relist, Store, WatchEvent

RETRY_FIRST = 0.2
RETRY_MAX = 5.0
log = structlog.get_logger()


async def follow(
    store: Store,
    prefix: str,
    replace: Callable[[tuple[KeyValue, ...]], None],
    changed: Callable[[tuple[WatchEvent, ...]], None],
) -> None:
    """Pass the whole prefix to `replace` and later events to `changed`, until cancelled."""
    delay = RETRY_FIRST
    while True:
        try:
            listed = await store.range(prefix)
            delay = RETRY_FIRST
            replace(listed.kvs)
            watch = store.watch(prefix, start_revision=listed.revision + 1)
            async with aclosing(watch) as items:  # type: ignore[type-var]
                async for item in items:
                    if isinstance(item, Relist):
                        replace(item.kvs)
                    elif isinstance(item, Events):
                        changed(item.events)
        except StoreError as error:
            log.debug("store.unavailable", prefix=prefix, why=error.message)
        await asyncio.sleep(delay)
        delay = min(RETRY_MAX, 2 * delay)
