"""Writes this host's rank keys, `groups/<g>/ranks/<launch>/<node>`, for multi-host launches.

Invariants: a key is written under the node's current lease and rewritten under each new one, but only while its launch
is registered and has no fault notice; only the latest value is written; an ended launch leaves no key.
"""

import asyncio
from collections.abc import Callable

import msgspec

from infctl.domain.errors import LeaseLost, StoreError
from infctl.ports.store import Compare, Delete, Op, Put, Relation, Store, Target
from infctl.store.codec import encode
from infctl.store.keys import Keys
from infctl.store.records.cluster import RankPart
from infctl.store.stamp import now_text

RETRY_SECONDS = 0.5
TIMEOUT = 5.0


class RankKeys:
    """`publish` and `withdraw` never wait; `run` does the writes."""

    def __init__(self, store: Store, keys: Keys, lease: Callable[[], int]) -> None:
        self._store = store
        self._keys = keys
        self._lease = lease
        self._wanted: dict[str, RankPart] = {}  # by key
        self._to_delete: set[str] = set()
        self._written: dict[str, tuple[RankPart, int]] = {}
        self._has_work = asyncio.Event()

    def publish(self, part: RankPart) -> None:
        key = self._key(part.group, part.launch, part.node)
        self._wanted[key] = part
        self._to_delete.discard(key)
        self._has_work.set()

    def report_progress(self, group: str, launch: str, node: str) -> None:
        """Tell the launch's other hosts, if it has any, that its load has advanced here."""
        if part := self._wanted.get(self._key(group, launch, node)):
            self.publish(msgspec.structs.replace(part, advanced_at=now_text()))

    def withdraw(self, group: str, launch: str, node: str) -> None:
        key = self._key(group, launch, node)
        self._wanted.pop(key, None)
        self._written.pop(key, None)
        self._to_delete.add(key)
        self._has_work.set()

    def leased(self) -> None:
        """Rewrite the keys under a new lease."""
        self._has_work.set()

    def _key(self, group: str, launch: str, node: str) -> str:
        return self._keys.group_rank(group, launch, node)

    async def run(self) -> None:
        """Write changes until cancelled."""
        while True:
            await self._has_work.wait()
            self._has_work.clear()
            if not await self._write_pending():
                self._has_work.set()
                await asyncio.sleep(RETRY_SECONDS)

    async def _write_pending(self) -> bool:
        """Write pending changes. Return False if any failed."""
        succeeded = True
        for key in list(self._to_delete):
            if key not in self._to_delete:
                continue
            try:
                await self._store.txn([], [Delete(key)], timeout=TIMEOUT)
                self._to_delete.discard(key)
            except StoreError:
                succeeded = False
        lease = self._lease()
        if not lease:
            return succeeded
        for key, part in list(self._wanted.items()):
            if self._wanted.get(key) is not part or self._written.get(key) == (part, lease):
                continue  # superseded, withdrawn or already written
            try:
                await self._write(key, part, lease)
            except LeaseLost:
                continue  # the next lease triggers a rewrite
            except StoreError:
                succeeded = False
            else:
                if key in self._wanted:
                    self._written[key] = (part, lease)
        return succeeded

    async def _write(self, key: str, part: RankPart, lease: int) -> None:
        """Write one key. For an ended launch this is a no-op; the watch notifies its loop."""
        keys = self._keys
        group = part.group
        launch = part.launch
        registered = Compare(keys.group_launch(group, launch), Target.VERSION, Relation.GREATER, 0)
        put: list[Op] = [Put(key, encode(msgspec.structs.replace(part, at=now_text())), lease)]
        await self._store.txn([registered, Compare.absent(keys.fault(group, launch))], put, timeout=TIMEOUT)
