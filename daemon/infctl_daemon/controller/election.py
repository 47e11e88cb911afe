"""Elects the daemon that runs the controller, through one leased key.

Invariants: a leader's write succeeds only while the key is as that leader last wrote it; followers watch only that key
and hold no lease; the key is released as soon as a leader stops.
"""

import asyncio
import contextlib
import random
from collections.abc import AsyncIterator, Coroutine, Sequence
from typing import Any

from msgspec.structs import replace

from infctl.ports.store import Compare, Events, Get, KeyValue, Op, Put, Relist, Store, Watch, WatchItem
from infctl.store.codec import BadRecord, decode, encode
from infctl.store.keys import Keys
from infctl.store.lease_keeper import LeaseKeeper
from infctl.store.records.controller import Leader
from infctl.store.stamp import now_text
from infctl_daemon.runtime.tasks import cancel_and_wait

JITTER = 0.25  # seconds over which followers spread their bids


class Deposed(Exception):
    """This daemon is no longer the leader."""


class Gap(Exception):
    """A watch may have missed changes, so nothing that was observed over time still holds."""


class Leadership:
    """One term of one leader."""

    def __init__(self, store: Store, key: str, keeper: LeaseKeeper, record: Leader, revision: int) -> None:
        self._store = store
        self._key = key
        self._keeper = keeper
        self._record = record
        self._revision = revision
        self._has_unconfirmed_write = False

    async def write(self, compares: Sequence[Compare], ops: Sequence[Op]) -> bool:
        """Apply a transaction as the leader. Return False if one of `compares` failed. Raises Deposed or StoreError."""
        guard = Compare.unchanged(self._key, self._revision)
        self._has_unconfirmed_write = True
        txn = await self._store.txn([guard, *compares], ops, [Get(self._key)])
        self._has_unconfirmed_write = False
        if not txn.succeeded and [kv.mod_revision for kv in txn.gets[0]] != [self._revision]:
            await self._rewrite(self._record)  # either deposed, or an unconfirmed rewrite has arrived late
        return txn.succeeded

    async def settle(self) -> None:
        """Ensure that an unconfirmed write has been applied by now or never will be. Raises Deposed or StoreError."""
        if self._has_unconfirmed_write:
            await self._rewrite(self._record)

    async def report(self, blocked: str) -> bool:
        """Publish why the controller holds back. Return whether that changed. Raises Deposed or StoreError."""
        changed = blocked != self._record.blocked
        if changed:
            await self._rewrite(replace(self._record, blocked=blocked))
        return changed

    async def _rewrite(self, record: Leader) -> None:
        lease = self._keeper.lease_id
        self._has_unconfirmed_write = True
        txn = await self._store.txn([Compare.held_by(self._key, lease)], [Put(self._key, encode(record), lease)])
        if not txn.succeeded:
            raise Deposed
        self._record = record
        self._revision = txn.revision
        self._has_unconfirmed_write = False

    async def until_deposed(self) -> None:
        """Raise Deposed once the key is gone or another daemon's."""
        async with watching(self._store, self._key, self._revision) as updates:
            async for update in updates:
                if _leases_in(update) - {self._keeper.lease_id}:
                    break
        raise Deposed


async def first_of(*coroutines: Coroutine[Any, Any, None]) -> None:
    """Run until one returns or raises, and cancel the rest. Unlike a task group, this never loses a cancellation."""
    tasks = [asyncio.create_task(work) for work in coroutines]
    try:
        done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        done.pop().result()
    finally:
        await cancel_and_wait(*tasks)


def watching(store: Store, prefix: str, after: int) -> contextlib.aclosing[Watch]:
    """Watch a prefix from after a revision, and close the watch afterwards."""
    return contextlib.aclosing(store.watch(prefix, start_revision=after + 1))


@contextlib.asynccontextmanager
async def elected(store: Store, keys: Keys, node: str, ttl: float) -> AsyncIterator[Leadership]:
    """Wait until this node leads, and resign afterwards. Raises Deposed if another was faster, or StoreError.

    The caller must hold the node's name, so a key with that name is left from an earlier run and is taken over.
    """
    key = keys.controller_leader
    mod_revision = await _wait_for_vacancy(store, key, node)
    keeper = LeaseKeeper(store, ttl)
    try:
        lease = await keeper.start()
        record = Leader(node=node, since=now_text())
        txn = await store.txn([Compare.unchanged(key, mod_revision)], [Put(key, encode(record), lease)])
        if not txn.succeeded:
            raise Deposed
        yield Leadership(store, key, keeper, record, txn.revision)
    finally:
        await keeper.stop(timeout=1.0)


async def _wait_for_vacancy(store: Store, key: str, node: str) -> int:
    """Wait until no other node leads; return the key's mod revision."""
    while True:
        listing = await store.range(key)
        if not listing.kvs:
            return 0
        # a key without a lease would stay forever
        if _decode_holder(listing.kvs[0]) == node or not listing.kvs[0].lease:
            return listing.kvs[0].mod_revision
        async with watching(store, key, listing.revision) as updates:
            async for update in updates:
                if 0 in _leases_in(update):
                    break
        await asyncio.sleep(random.uniform(0.0, JITTER))


def _leases_in(update: WatchItem) -> set[int]:
    """Return the leases that the key had in this update; 0 stands for a deleted key."""
    if isinstance(update, Relist):
        return {kv.lease for kv in update.kvs} or {0}
    if isinstance(update, Events):
        return {0 if event.is_delete else event.lease for event in update.events}
    return set()


def _decode_holder(kv: KeyValue) -> str:
    try:
        return decode(Leader, kv.value).node
    except BadRecord:
        return ""
