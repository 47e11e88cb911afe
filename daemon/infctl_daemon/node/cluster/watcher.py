"""Lists key prefixes at one revision and then watches them.

Changes are delivered in order, and a relist replaces the earlier keys. During a store outage the last view stays in
effect (R5); the outage and the recovery are logged once each.
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from contextlib import aclosing

from infctl.domain.errors import StoreError
from infctl.ports.store import Events, Interrupted, KeyValue, Relist, Store, WatchItem
from infctl_daemon.runtime.log import Logger, error_fields

RETRY_SECONDS = 0.5

OnChange = Callable[[str, bytes | None, int], None]
Change = tuple[str, bytes | None, int]


class Listing:
    """The keys of several prefixes at the revision of the first read."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self.revision = 0
        self.kvs: dict[str, tuple[KeyValue, ...]] = {}

    async def read(self, prefix: str) -> tuple[KeyValue, ...]:
        """Raises StoreError."""
        if prefix not in self.kvs:
            response = await self._store.range(prefix, revision=self.revision)
            self.revision = self.revision or response.revision
            self.kvs[prefix] = response.kvs
        return self.kvs[prefix]


class StoreWatcher:
    """Calls `on_change(key, value or None, revision)` for each listed or changed key."""

    def __init__(self, store: Store, prefixes: tuple[str, ...], log: Logger, on_change: OnChange) -> None:
        self._store = store
        self._prefixes = prefixes
        self._log = log
        self._on_change = on_change
        self._present: dict[str, set[str]] = {}  # the keys of each listed prefix
        self._interrupted: set[str] = set()

    async def list(self) -> int:
        """List every prefix at one revision, retrying through store outages, and return that revision."""

        async def read() -> Listing:
            listing = Listing(self._store)
            for prefix in self._prefixes:
                await listing.read(prefix)
            return listing

        listing = await self.read_with_retries(read)
        for prefix in self._prefixes:
            self._notify_listed(prefix, listing)
        return listing.revision

    async def follow(self, revision: int) -> None:
        """Watch every prefix from after `revision` until cancelled."""
        async with asyncio.TaskGroup() as tasks:
            for prefix in self._prefixes:
                tasks.create_task(self._follow(prefix, revision + 1), name=f"watch {prefix}")

    async def read_with_retries[T](self, read: Callable[[], Awaitable[T]]) -> T:
        logged_reason = ""
        while True:
            try:
                result = await read()
                break
            except StoreError as error:
                if error.reason != logged_reason:
                    self._log.warning("etcd is unreachable; retrying", **error_fields(error))
                logged_reason = error.reason
                await asyncio.sleep(RETRY_SECONDS)
        if logged_reason:
            self._log.info("connected to etcd")
        return result

    async def _follow(self, prefix: str, start: int) -> None:
        watch = self._store.watch(prefix, start_revision=start, quiet=prefix != self._prefixes[0])
        async with aclosing(watch):
            async for update in watch:
                self._log_outage(prefix, update)
                if isinstance(update, Relist):
                    deleted = self._present[prefix] - {kv.key for kv in update.kvs}
                    changes: list[Change] = [(key, None, update.revision) for key in deleted]
                    changes += [(kv.key, kv.value, kv.mod_revision) for kv in update.kvs]
                    await self._deliver(prefix, changes, gap=True)
                elif isinstance(update, Events):
                    await self._deliver(
                        prefix, [(event.key, event.value, event.mod_revision) for event in update.events], gap=False
                    )

    def _log_outage(self, prefix: str, update: WatchItem) -> None:
        if isinstance(update, Interrupted):
            if not self._interrupted:
                self._log.warning("etcd is unreachable; using the last known state", why=update.reason)
            self._interrupted.add(prefix)
        elif prefix in self._interrupted:
            self._interrupted.discard(prefix)
            if not self._interrupted:
                self._log.info("reconnected to etcd")

    async def _deliver(self, prefix: str, changes: Sequence[Change], *, gap: bool) -> None:
        """Pass on a watch's changes. After a `gap` they lead to the current state, but others may have been missed."""
        for change in changes:
            self._notify(prefix, *change)

    def _notify_listed(self, prefix: str, listing: Listing) -> None:
        self._present[prefix] = set()
        for kv in listing.kvs[prefix]:
            self._notify(prefix, kv.key, kv.value, kv.mod_revision)

    def _notify(self, prefix: str, key: str, value: bytes | None, revision: int) -> None:
        if value is None:
            self._present[prefix].discard(key)
        else:
            self._present[prefix].add(key)
        try:
            self._on_change(key, value, revision)
        except Exception:
            self._log.exception("a change could not be handled", key=key)
