"""A snapshot that watches keep up to date.

Invariant: every change after the initial read is applied, in order per key. Notifications are coalesced, so a slow
reader builds up no queue. While etcd is unreachable the last state is kept and `outage` gives the reason.
"""

import asyncio
import time
from collections.abc import AsyncIterator, Callable, Coroutine, Sequence
from contextlib import asynccontextmanager

from infctl.client.state.read import read_prefixes
from infctl.domain.errors import RequestStoreUnavailable, StoreUnavailable
from infctl.ports.store import Events, Interrupted, KeyValue, RangeResult, Relist, Store, WatchItem
from infctl.store.codec import BadRecord
from infctl.store.keys import Keys
from infctl.view.state.reducer import FIELDS, change
from infctl.view.state.snapshot import Snapshot

Parts = tuple[str, ...]
# called for each put or delete (None); a single part means that the whole prefix was cleared
Tap = Callable[[Parts, bytes | None], None]
BATCH_SIZE = 100  # records decoded between yields to the event loop, to keep the UI responsive
LOADED_LAST = frozenset({"streams"})  # by far the largest prefix, so it is loaded last
POLLED = frozenset({"streams", "events"})  # with Valkey, so their age says nothing about etcd
RETRY_S = 1.0  # seconds between retries while etcd is unreachable


class LiveSnapshot:
    """`snapshot` is updated in place. `missing` holds the prefixes that have not been read yet."""

    def __init__(self, snapshot: Snapshot, tap: Tap | None = None) -> None:
        self.snapshot = snapshot
        self.missing: set[str] = set()
        self.request_store_away = ""  # why streams are not current, although etcd may be
        self._tap = tap
        self._synced_at: dict[str, float] = {}
        self._changed: set[Parts] = set()
        self._outages: dict[str, str] = {}
        self._updated = asyncio.Event()
        self._only_last = asyncio.Event()  # set when only `LOADED_LAST` prefixes are missing
        self._error: BaseException | None = None

    @property
    def outage(self) -> str:
        return next(iter(self._outages.values()), "")

    @property
    def current_at(self) -> float:
        """The monotonic time at which all prefixes were last known to be current; 0.0 if never."""
        watched = [at for name, at in self._synced_at.items() if name not in POLLED]
        return min(watched or self._synced_at.values(), default=0.0) if not self.missing else 0.0

    async def next_changes(self) -> frozenset[Parts]:
        """Wait for a change of keys or of `outage`, and return the changed keys as tuples of parts.

        A single part stands for its whole prefix. Raises StoreError if a watch has failed for good.
        """
        await self._updated.wait()
        self._updated.clear()
        if self._error is not None:
            raise self._error
        changed = frozenset(self._changed)
        self._changed = set()
        return changed

    async def gather(self, store: Store, keys: Keys, name: str) -> None:
        """Read a prefix, retrying while etcd is unreachable, then watch it until cancelled."""
        try:
            if name in LOADED_LAST and not self.missing <= LOADED_LAST:
                await self._only_last.wait()
            while True:
                try:
                    listing = await store.range(getattr(keys, name))
                    break
                except RequestStoreUnavailable as error:  # the watch lists the streams once it can
                    self.request_store_away = error.message
                    listing = RangeResult((), self.snapshot.revision)
                    break
                except StoreUnavailable as error:
                    self._outages[name] = error.message
                    self._updated.set()
                    await asyncio.sleep(RETRY_S)
            for first in range(0, len(listing.kvs), BATCH_SIZE):
                self._fill(keys, listing.kvs[first : first + BATCH_SIZE])
                await asyncio.sleep(0)
        except Exception as error:
            self._error = error
            self._updated.set()
            return
        self._outages.pop(name, None)
        self.missing.discard(name)
        if self.missing <= LOADED_LAST:
            self._only_last.set()
        self._synced_at[name] = time.monotonic()
        revision = listing.revision
        del listing  # free the listing; this coroutine runs for as long as the watch
        self.snapshot.revision = max(self.snapshot.revision, revision)
        self._updated.set()
        await self.follow(store, keys, name, revision)

    async def follow(self, store: Store, keys: Keys, name: str, revision: int) -> None:
        """Watch a prefix from after `revision` until cancelled."""
        watch = store.watch(getattr(keys, name), start_revision=revision + 1)
        try:
            async for item in watch:
                self._apply_item(keys, name, item)
        except Exception as error:
            self._error = error
            self._updated.set()
        finally:
            await watch.aclose()

    def _apply_item(self, keys: Keys, name: str, item: WatchItem) -> None:
        ended_outage = ""
        if isinstance(item, Interrupted) and item.is_request_store:
            self.request_store_away = item.reason
            self._updated.set()
            return
        if name == "streams" and self.request_store_away:
            self.request_store_away = ""
            self._updated.set()
        if not isinstance(item, Interrupted):
            ended_outage = self._outages.pop(name, "")
            self._synced_at[name] = time.monotonic()
        match item:
            case Events(events, revision):
                for event in events:
                    self._apply_change(keys.parts(event.key), event.value, event.mod_revision)
                self.snapshot.revision = max(self.snapshot.revision, revision)
            case Relist(kvs, revision):
                for field in FIELDS[name]:
                    getattr(self.snapshot, field).clear()
                if self._tap is not None:
                    self._tap((name,), None)
                self._fill(keys, kvs)
                self._changed.add((name,))
                self.snapshot.revision = max(self.snapshot.revision, revision)
            case Interrupted(reason):
                self._outages[name] = reason
        if self._changed or ended_outage or isinstance(item, Interrupted):
            self._updated.set()

    def _fill(self, keys: Keys, kvs: Sequence[KeyValue]) -> None:
        for kv in kvs:
            self._apply_change(keys.parts(kv.key), kv.value, kv.mod_revision)

    def _apply_change(self, parts: Parts, value: bytes | None, revision: int) -> None:
        if self._tap is not None:
            self._tap(parts, value)
        try:
            change(self.snapshot, parts, value, revision)
        except BadRecord:
            return
        self._changed.add(parts)


@asynccontextmanager
async def following(store: Store, keys: Keys, names: Sequence[str]) -> AsyncIterator[LiveSnapshot]:
    """Read these prefixes of `Keys` at one revision, then watch them. Raises StoreError."""
    live = LiveSnapshot(await read_prefixes(store, keys, tuple(names)))
    revision = live.snapshot.revision
    async with _run_in_background({name: live.follow(store, keys, name, revision) for name in names}):
        yield live


@asynccontextmanager
async def load_and_watch(
    store: Store, keys: Keys, names: Sequence[str], tap: Tap | None = None
) -> AsyncIterator[LiveSnapshot]:
    """Start with an empty snapshot and load each prefix in the background; `next_changes` raises any errors."""
    live = LiveSnapshot(Snapshot(), tap)
    live.missing.update(names)
    async with _run_in_background({name: live.gather(store, keys, name) for name in names}):
        yield live


@asynccontextmanager
async def _run_in_background(loops: dict[str, Coroutine[None, None, None]]) -> AsyncIterator[None]:
    tasks = [asyncio.create_task(loop, name=f"watch {name}") for name, loop in loops.items()]
    try:
        yield
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
