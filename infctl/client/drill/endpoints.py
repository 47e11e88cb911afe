"""Watches which groups have a ready endpoint, so that a drill does not have to poll."""

import asyncio
import contextlib
from collections.abc import Callable
from contextlib import aclosing

from infctl.ports.store import Events, Relist, Store
from infctl.store.codec import BadRecord, decode
from infctl.store.keys import Keys
from infctl.store.records.cluster import EndpointRecord


class EndpointWatcher:
    """By group: `launches` has the launch of its ready endpoint, `revisions` the revision of its last publication."""

    def __init__(self, store: Store, keys: Keys) -> None:
        self._store = store
        self._keys = keys
        self._changed = asyncio.Event()  # replaced after each change
        self._task: asyncio.Task[None] | None = None
        self.launches: dict[str, str] = {}
        self.revisions: dict[str, int] = {}

    async def start(self) -> None:
        listing = await self._store.range(self._keys.endpoints)
        for kv in listing.kvs:
            self._update_group(kv.key, kv.value, kv.mod_revision)
        self._task = asyncio.create_task(self._follow(listing.revision + 1))

    async def stop(self) -> None:
        if self._task is not None:
            self._task.cancel()
            await asyncio.gather(self._task, return_exceptions=True)

    async def until(self, condition: Callable[[], bool]) -> None:
        """Wait until `condition` holds, checking after each change."""
        while not condition():
            await self._changed.wait()

    async def change(self, seconds: float) -> None:
        """Wait up to `seconds` for the next change."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(seconds):  # wait_for may swallow a cancellation that comes with the change
                await self._changed.wait()

    async def _follow(self, revision: int) -> None:
        items = self._store.watch(self._keys.endpoints, start_revision=revision)
        async with aclosing(items):
            async for item in items:
                if isinstance(item, Relist):
                    self.launches.clear()
                    for kv in item.kvs:
                        self._update_group(kv.key, kv.value, kv.mod_revision)
                elif isinstance(item, Events):
                    for event in item.events:
                        self._update_group(event.key, event.value, event.mod_revision)
                self._changed.set()
                self._changed = asyncio.Event()

    def _update_group(self, key: str, value: bytes | None, revision: int) -> None:
        group = key.removeprefix(self._keys.endpoints)
        self.launches.pop(group, None)
        if value is not None:
            with contextlib.suppress(BadRecord):
                record = decode(EndpointRecord, value)
                if record.state == "ready":
                    self.launches[group] = record.launch
                    self.revisions[group] = revision
