"""Records events and fault notices while the demo or a drill runs."""

import asyncio
import time
from collections.abc import Callable
from contextlib import aclosing

from infctl.ports.store import Events, Relist, Store, WatchEvent
from infctl.store.codec import BadRecord, decode
from infctl.store.keys import Keys
from infctl.store.records.cluster import EventRecord, FaultNotice


class Observer:
    """Collects from `start` onwards. `notices` maps a launch to (notice, epoch ms when it was received)."""

    def __init__(self, store: Store, keys: Keys) -> None:
        self._store = store
        self._keys = keys
        self._tasks: list[asyncio.Task[None]] = []
        self._changed = asyncio.Event()
        self.events: list[EventRecord] = []
        self.notices: dict[str, tuple[FaultNotice, float]] = {}

    async def start(self) -> None:
        listing = await self._store.range(self._keys.faults)
        for prefix, handle in ((self._keys.events, self._record_event), (self._keys.faults, self._record_notice)):
            self._tasks.append(asyncio.create_task(self._follow(prefix, listing.revision + 1, handle)))

    async def stop(self) -> None:
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    async def until(self, condition: Callable[[], bool], timeout: float) -> bool:
        """Wait up to `timeout` seconds for `condition`; return whether it holds."""
        try:
            async with asyncio.timeout(timeout):
                while not condition():
                    self._changed.clear()
                    await self._changed.wait()
        except TimeoutError:
            return condition()
        return True

    async def _follow(self, prefix: str, revision: int, handle: Callable[[WatchEvent], None]) -> None:
        async with aclosing(self._store.watch(prefix, start_revision=revision)) as items:
            async for item in items:
                if isinstance(item, Events):
                    events = item.events
                elif isinstance(item, Relist):
                    events = tuple(WatchEvent(kv.key, kv.value, kv.mod_revision) for kv in item.kvs)
                else:
                    continue
                for event in events:
                    handle(event)
                self._changed.set()

    def _record_event(self, event: WatchEvent) -> None:
        if event.value is not None:
            try:
                self.events.append(decode(EventRecord, event.value))
            except BadRecord:
                return

    def _record_notice(self, event: WatchEvent) -> None:
        if event.value is not None:
            try:
                notice = decode(FaultNotice, event.value)
            except BadRecord:
                return
            self.notices.setdefault(notice.launch, (notice, time.time() * 1000.0))
