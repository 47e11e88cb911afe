"""An in-memory `Store` for tests; the store contract tests run against it and against etcd.

As in etcd, a transaction that changes anything is one revision, and a value comparison with an absent key is false.
Leases use the loop's clock, pause while `unavailable`, and then get their full TTL again.

Test hooks: `unavailable`, `expire(lease)`, and `unclear_writes`, the number of writes to apply without confirming.
"""

import asyncio
import bisect
import math
import operator
from collections.abc import AsyncIterator, Callable, Iterable, Sequence
from dataclasses import dataclass, field

import msgspec

from infctl.domain.errors import Compacted, LeaseLost, StoreError, StoreUnavailable
from infctl.ports.store import (
    Alive,
    Compare,
    Delete,
    Events,
    Get,
    Interrupted,
    KeyValue,
    Lease,
    Op,
    Put,
    RangeResult,
    Relation,
    Relist,
    StoreStatus,
    Target,
    TxnResult,
    WatchEvent,
    WatchItem,
)

MAX_OPS = 128
MAX_VALUE = 1_500_000
ALIVE_S = 2.0

_RELATIONS = {
    Relation.EQUAL: operator.eq,
    Relation.NOT_EQUAL: operator.ne,
    Relation.GREATER: operator.gt,
    Relation.LESS: operator.lt,
}


@dataclass(slots=True)
class _Lease:
    ttl: float
    ends_at: float
    keys: set[str] = field(default_factory=set)
    timer: asyncio.TimerHandle | None = None


class MemoryStore:
    """See the module docstring. All state is gone with the object."""

    def __init__(self) -> None:
        self.revision = 1
        self.compact_revision = 0
        self.history: list[WatchEvent] = []
        self.unclear_writes = 0
        self.replaced = ""
        self.cluster_id = 1
        self._unavailable = False
        self._closed = False
        self._current: dict[str, KeyValue] = {}
        self._versions: dict[str, list[tuple[int, KeyValue | None]]] = {}
        self._sorted_keys: list[str] = []  # all that were ever written
        self._leases: dict[int, _Lease] = {}
        self._next_lease = 1
        self._watches: set[MemoryWatch] = set()

    @property
    def unavailable(self) -> bool:
        return self._unavailable

    @unavailable.setter
    def unavailable(self, value: bool) -> None:
        self._unavailable = value
        for lease_id, lease in self._leases.items():
            if value and lease.timer:
                lease.timer.cancel()
            elif not value:
                self._schedule_expiry(lease_id, lease)
        self._wake()

    def expire(self, lease_id: int) -> None:
        """End a lease now, as if nobody had renewed it."""
        lease = self._leases.pop(lease_id, None)
        if lease is None:
            return
        if lease.timer:
            lease.timer.cancel()
        self._write([Delete(key) for key in sorted(lease.keys)])

    def require(self, key: str, version: int) -> None:
        """Do nothing: this database cannot be replaced."""

    async def wait_replaced(self) -> None:
        await asyncio.Event().wait()

    async def get(self, key: str, *, timeout: float = 5.0) -> KeyValue | None:
        self._check_available()
        return self._current.get(key)

    async def range(
        self, prefix: str, *, limit: int = 0, revision: int = 0, keys_only: bool = False, timeout: float = 10.0
    ) -> RangeResult:
        self._check_available()
        kvs = list(self.under(prefix) if not revision else self._under_at(prefix, revision))
        if keys_only:
            kvs = [msgspec.structs.replace(kv, value=b"") for kv in kvs]
        page = kvs[:limit] if limit else kvs
        return RangeResult(tuple(page), revision or self.revision, len(page) < len(kvs))

    async def scan(self, prefix: str, *, timeout: float = 10.0) -> AsyncIterator[KeyValue]:
        for kv in (await self.range(prefix)).kvs:
            yield kv

    async def put(self, key: str, value: bytes, *, lease: int = 0, timeout: float = 5.0) -> int:
        return (await self.txn((), (Put(key, value, lease),), timeout=timeout)).revision

    async def txn(
        self,
        compares: Sequence[Compare],
        then: Sequence[Op],
        orelse: Sequence[Op] = (),
        *,
        timeout: float = 5.0,
    ) -> TxnResult:
        self._check_available()
        _validate(compares, then, orelse)
        succeeded = all(self._evaluate(compare) for compare in compares)
        ops = then if succeeded else orelse
        self._check_puts(ops)
        gets, deleted = self._write(ops)
        if not all(isinstance(op, Get) for op in then):
            self._drop_reply_if_due()
        return TxnResult(succeeded, self.revision, gets, deleted)

    async def grant(self, ttl_s: float, *, timeout: float = 5.0) -> Lease:
        self._check_available()
        lease_id = self._next_lease
        self._next_lease = self._next_lease + 1
        lease = self._leases[lease_id] = _Lease(float(max(1, math.ceil(ttl_s))), 0.0)
        self._schedule_expiry(lease_id, lease)
        return Lease(lease_id, lease.ttl)

    async def keep_alive(self, lease_id: int, *, timeout: float = 1.5) -> float:
        self._check_available()
        lease = self._lease(lease_id)
        self._schedule_expiry(lease_id, lease)
        return lease.ttl

    async def time_to_live(self, lease_id: int, *, timeout: float = 5.0) -> float:
        self._check_available()
        return self._lease(lease_id).ends_at - asyncio.get_running_loop().time()

    async def revoke(self, lease_id: int, *, timeout: float = 5.0) -> None:
        self._check_available()
        self.expire(lease_id)
        self._drop_reply_if_due()

    def watch(self, prefix: str, *, start_revision: int, quiet: bool = False) -> MemoryWatch:
        watch = MemoryWatch(self, prefix, start_revision, on_close=self._watches.discard)
        self._watches.add(watch)
        return watch

    async def compact(self, revision: int, *, timeout: float = 5.0) -> None:
        self._check_available()
        self._check_revision(revision, oldest=self.compact_revision + 1)
        self.compact_revision = revision
        self.history = [event for event in self.history if event.mod_revision > revision]
        for key, versions in list(self._versions.items()):
            index = bisect.bisect_right(versions, revision, key=lambda version: version[0])
            retained = versions[max(0, index - 1) :]
            if retained[0][1] is None and retained[0][0] <= revision:
                retained = retained[1:]
            self._versions[key] = retained
            if not retained:
                del self._versions[key]

    async def status(self, *, timeout: float = 5.0) -> StoreStatus:
        self._check_available()
        size = sum(len(kv.key) + len(kv.value) for kv in self._current.values())
        return StoreStatus("memory", self.cluster_id, 1, 1, self.revision, size, size)

    async def holds_only(self, prefix: str, *, timeout: float = 5.0) -> bool:
        return all(kv.key.startswith(prefix) for kv in (await self.range("")).kvs)

    async def close(self) -> None:
        self._closed = True
        for lease in self._leases.values():
            if lease.timer:
                lease.timer.cancel()
        for watch in list(self._watches):
            await watch.aclose()

    def _check_available(self) -> None:
        if self._closed:
            raise StoreUnavailable("the store is closed")
        if self._unavailable:
            raise StoreUnavailable("the store is set unavailable")

    def _drop_reply_if_due(self) -> None:
        if self.unclear_writes > 0:
            self.unclear_writes -= 1
            raise StoreUnavailable("applied, but the answer was lost")

    def _check_revision(self, revision: int, *, oldest: int) -> None:
        if revision > self.revision:
            raise StoreUnavailable(f"revision {revision} is in the future")
        if revision < oldest:
            raise Compacted("the revision was compacted away", compact_revision=self.compact_revision)

    def _lease(self, lease_id: int) -> _Lease:
        try:
            return self._leases[lease_id]
        except KeyError:
            raise LeaseLost(f"lease {lease_id:x} no longer exists") from None

    def _schedule_expiry(self, lease_id: int, lease: _Lease) -> None:
        loop = asyncio.get_running_loop()
        if lease.timer:
            lease.timer.cancel()
        lease.ends_at = loop.time() + lease.ttl
        lease.timer = loop.call_at(lease.ends_at, self.expire, lease_id)

    def under(self, prefix: str) -> Iterable[KeyValue]:
        return (self._current[key] for key in self._list_keys(prefix) if key in self._current)

    def _list_keys(self, prefix: str) -> list[str]:
        """Return in order the keys that exist or have a history."""
        keys = self._sorted_keys
        found = keys[bisect.bisect_left(keys, prefix) : bisect.bisect_left(keys, prefix + "\U0010ffff")]
        return [key for key in found if key in self._versions]

    def _under_at(self, prefix: str, revision: int) -> Iterable[KeyValue]:
        self._check_revision(revision, oldest=self.compact_revision)
        for key in self._list_keys(prefix):
            versions = self._versions[key]
            index = bisect.bisect_right(versions, revision, key=lambda version: version[0])
            kv = versions[index - 1][1] if index else None
            if kv is not None:
                yield kv

    def _evaluate(self, compare: Compare) -> bool:
        if not compare.prefix:
            return _is_satisfied(compare, self._current.get(compare.key))
        kvs = list(self.under(compare.key))
        return all(_is_satisfied(compare, kv) for kv in kvs) if kvs else _is_satisfied(compare, None)

    def _check_puts(self, ops: Sequence[Op]) -> None:
        for op in ops:
            if isinstance(op, Put):
                if op.keep_lease and op.key not in self._current:
                    raise _invalid_request(f"key not found: {op.key}")
                if op.lease and not op.keep_lease:
                    self._lease(op.lease)

    def _write(self, ops: Iterable[Op]) -> tuple[tuple[tuple[KeyValue, ...], ...], int]:
        """Apply one branch as one revision; return its gets' results and the number of deleted keys."""
        revision = self.revision + 1
        gets = []
        deleted = 0
        events: list[WatchEvent] = []
        for op in ops:
            match op:
                case Get():
                    current = self._current.get(op.key)
                    kvs = list(self.under(op.key)) if op.prefix else [current] if current else []
                    gets.append(tuple(kvs[: op.limit] if op.limit else kvs))
                case Put():
                    events.append(self._put(op, revision))
                case Delete():
                    keys = [kv.key for kv in self.under(op.key)] if op.prefix else [op.key]
                    deletions = [self._delete(key, revision) for key in keys if key in self._current]
                    deleted += len(deletions)
                    events += deletions
        if events:
            self.revision = revision
            self.history += events
            self._wake()
        return tuple(gets), deleted

    def _put(self, put: Put, revision: int) -> WatchEvent:
        old = self._current.get(put.key)
        lease = old.lease if put.keep_lease and old else put.lease
        created = old.create_revision if old else revision
        kv = KeyValue(put.key, put.value, created, revision, old.version + 1 if old else 1, lease)
        self._set(kv.key, kv, revision)
        return WatchEvent(kv.key, kv.value, revision, created, lease)

    def _delete(self, key: str, revision: int) -> WatchEvent:
        self._set(key, None, revision)
        return WatchEvent(key, None, revision)

    def _set(self, key: str, kv: KeyValue | None, revision: int) -> None:
        old = self._current.pop(key, None)
        if old and old.lease in self._leases:
            self._leases[old.lease].keys.discard(key)
        if kv is not None:
            self._current[key] = kv
            if kv.lease:
                self._leases[kv.lease].keys.add(key)
        index = bisect.bisect_left(self._sorted_keys, key)
        if self._sorted_keys[index : index + 1] != [key]:
            self._sorted_keys.insert(index, key)
        self._versions.setdefault(key, []).append((revision, kv))

    def _wake(self) -> None:
        for watch in self._watches:
            watch.wake()


class MemoryWatch:
    """An async iterator of `WatchItem` in the same order as `EtcdWatch`. A cancelled reader loses nothing."""

    def __init__(
        self, store: MemoryStore, prefix: str, start_revision: int, *, on_close: Callable[[MemoryWatch], None]
    ) -> None:
        self._store = store
        self._prefix = prefix
        self._next_revision = start_revision or store.revision + 1
        self._on_close = on_close
        self._woken = asyncio.Event()
        self._closed = False
        self._interrupted = False
        self._alive_at = 0.0

    def wake(self) -> None:
        self._woken.set()

    def __aiter__(self) -> MemoryWatch:
        return self

    async def __anext__(self) -> WatchItem:
        loop = asyncio.get_running_loop()
        while not self._closed:
            self._woken.clear()
            item = self._next_item(loop.time())
            if item is not None:
                self._alive_at = loop.time() + ALIVE_S
                return item
            try:
                async with asyncio.timeout_at(None if self._store.unavailable else self._alive_at):
                    await self._woken.wait()
            except TimeoutError:
                continue
        raise StopAsyncIteration

    async def aclose(self) -> None:
        self._closed = True
        self._on_close(self)
        self.wake()

    def _next_item(self, now: float) -> WatchItem | None:
        store = self._store
        if store.unavailable:
            if self._interrupted:
                return None
            self._interrupted = True
            return Interrupted("the store is set unavailable")
        recovered = self._interrupted
        self._interrupted = False
        if 0 < self._next_revision <= store.compact_revision:
            self._next_revision = store.revision + 1
            return Relist(tuple(store.under(self._prefix)), store.revision)
        first = bisect.bisect_left(store.history, self._next_revision, key=lambda event: event.mod_revision)
        events = tuple(event for event in store.history[first:] if event.key.startswith(self._prefix))
        self._next_revision = max(self._next_revision, store.revision + 1)
        if events:
            return Events(events, events[-1].mod_revision)
        return Alive(store.revision) if recovered or now >= self._alive_at else None


def _is_satisfied(compare: Compare, kv: KeyValue | None) -> bool:
    if kv is None and compare.target is Target.VALUE:
        return False
    actual = getattr(kv, compare.target.value) if kv else 0
    return bool(_RELATIONS[compare.relation](actual, compare.operand))


def _invalid_request(text: str) -> StoreError:
    return StoreError(f"the store refused the request: {text}", reason="InvalidRequest", hint="this is a bug")


def _validate(compares: Sequence[Compare], then: Sequence[Op], orelse: Sequence[Op]) -> None:
    """Reject what etcd rejects in any state."""
    if max(len(compares), len(then), len(orelse)) > MAX_OPS:
        raise _invalid_request("too many operations")
    for branch in (then, orelse):
        puts: set[str] = set()
        for op in branch:
            if not op.key and not getattr(op, "prefix", False):
                raise _invalid_request("key is not provided")
            if isinstance(op, Put):
                if len(op.value) > MAX_VALUE:
                    raise _invalid_request("request is too large")
                if op.key in puts:
                    raise _invalid_request(f"duplicate key: {op.key}")
                puts.add(op.key)
        for op in branch:
            if isinstance(op, Delete) and any(p == op.key or (op.prefix and p.startswith(op.key)) for p in puts):
                raise _invalid_request(f"duplicate key: {op.key}")
