"""Writes to a store in batches, off the token path, keeping only the newest value of each key.

During an outage values wait in a bounded queue: the oldest are dropped and counted, but never the final record of a
stream that etcd shows as running. A write whose lease expired is retried with the next lease, and one that etcd rejects
is dropped. A stream's writes are fenced and ordered: concurrent transactions never touch the same stream. A record
that the store has lost is written again first. Values for a shard that is down wait apart, and delay no others.
"""

import asyncio
import contextlib
import math
import random
from collections.abc import Callable, Sequence
from itertools import islice

import structlog
from msgspec import Struct

from infctl.domain.errors import LeaseLost, RequestStoreUnavailable, StoreError
from infctl.ports.request_store import RequestStore
from infctl.ports.store import Delete, Get, Put
from infctl.store.stream_lookup import BATCH_SECONDS
from infctl_daemon.gateway.streams.fence import Fence

BATCH = 125  # values per transaction; etcd's limit is 128 (`--max-txn-ops`)
MAX_CONCURRENT = 8  # transactions; concurrent calls share most of their overhead
MAX_BYTES = 1_000_000  # of values per transaction; etcd's limit is 1.5 MiB including overhead
GATHER_SECONDS = 0.005  # to collect a batch
IDLE_GATHER_SECONDS = 0.015  # the same if no caller is waiting
MAX_PENDING = 20_000  # values; bounds the memory of an outage, far above one process's streams
PARK_SECONDS = 0.5  # as often as the shards are checked
log = structlog.get_logger()


class _Write(Struct):
    value: bytes | Callable[[], bytes]
    lease: Callable[[], int]
    fence: Fence | None
    written: Callable[[], None] | None
    fenced: bool
    last: bool
    lease_id: int = 0  # for the transaction that is being sent
    is_delete: bool = False

    @property
    def is_droppable(self) -> bool:
        """Whether etcd has no record of its stream that this one would have to close."""
        return self.fence is None or not (self.fence.sent or self.fence.revision)

    def mark_lost(self) -> None:
        if self.fence is not None:
            self.fence.data.may_be_lost = True

    def to_bytes(self) -> bytes:
        if not isinstance(self.value, bytes):
            self.value = self.value()
        return self.value

    def to_operation(self, key: str) -> Put | Delete:
        return Delete(key) if self.is_delete else Put(key, self.to_bytes(), self.lease_id)


class JournalWriter:
    """One task that writes a map of pending values.

    Leases are read at send time; a value waits while its lease is 0. `fence_all` is for a store that may lose a
    takeover, after which two gateways could write under the same term.
    """

    def __init__(
        self, store: RequestStore, *, fence_all: bool = False, is_shard_down: Callable[[str], bool] = lambda key: False
    ) -> None:
        self._fence_all = fence_all
        self._store = store
        self._pending: dict[str, _Write] = {}
        self._parked: dict[str, _Write] = {}  # until their shard is back
        self._is_shard_down = is_shard_down
        self._wake = asyncio.Event()
        self._hurry = asyncio.Event()  # a caller is waiting
        self._flushed = asyncio.Event()
        self._lock = asyncio.Lock()  # `drain` runs beside `run`, and an old value must not overtake a newer one
        self._flush_timer: asyncio.TimerHandle | None = None
        self._retry_seconds = 0.05
        self._trim_above = 0  # exceeds the bound if only final records are left
        self.failed_at = -math.inf  # when a write last failed
        self.dropped = 0
        self.written = 0
        self.available = True

    def put(
        self,
        key: str,
        value: bytes | Callable[[], bytes],
        lease: Callable[[], int],
        fence: Fence | None = None,
        written: Callable[[], None] | None = None,
        *,
        fenced: bool = True,
        last: bool = False,
        soon: bool = True,
    ) -> None:
        """Queue a write, replacing a pending value in place. A callable `value` is evaluated at send time.

        `written` is called once it is stored. `fenced`: compare the fence; otherwise the fence only orders the write.
        `last`: it is the stream's final record. Without `soon` it waits up to `BATCH_SECONDS` for other writes.
        """
        if fence is not None and fence.gone:
            return
        if fence is not None and fence.key == key:
            fence.data.record = (value, lease)
        queue = self._parked if key in self._parked else self._pending
        queue[key] = _Write(value, lease, fence, written, fenced or self._fence_all, last)
        if len(self._pending) > MAX_PENDING and len(self._pending) > self._trim_above:
            self._make_room()
        if soon:
            self._wake.set()
        elif self._flush_timer is None:
            self._flush_timer = asyncio.get_running_loop().call_later(BATCH_SECONDS, self._wake.set)
        if written is not None:
            self._hurry.set()

    def delete(self, key: str, lease: Callable[[], int]) -> None:
        """Queue the deletion of a key in place of its value, so that a write that is on its way cannot overtake it."""
        self.put(key, b"", lease)
        if (write := self._parked.get(key) or self._pending.get(key)) is not None:  # a full queue may have dropped it
            write.is_delete = True

    def discard(self, key: str) -> None:
        self._pending.pop(key, None)
        self._parked.pop(key, None)

    def is_queued(self, key: str) -> bool:
        return key in self._pending or key in self._parked

    def put_record_again(self, fence: Fence) -> None:
        if fence.data.record is not None and not self.is_queued(fence.key):
            self.put(fence.key, *fence.data.record, fence, last=True)

    def _park(self, key: str) -> None:
        if not self._parked:
            asyncio.get_running_loop().call_later(PARK_SECONDS, self._retry_parked)
        write = self._pending.pop(key)
        if len(self._parked) < MAX_PENDING or (write.last and not write.is_droppable):
            self._parked[key] = write
        else:
            write.mark_lost()
            self.dropped += 1

    def _retry_parked(self) -> None:
        """Queue the parked values again if a shard is back. A sample tells, because there may be thousands."""
        sample = random.sample(list(self._parked), min(len(self._parked), BATCH))
        if sample and all(map(self._is_shard_down, sample)):
            asyncio.get_running_loop().call_later(PARK_SECONDS, self._retry_parked)
            return
        self._pending = self._parked | self._pending
        self._parked = {}
        self._wake.set()

    def _make_room(self) -> None:
        """Drop several old values at once, because the scan is expensive."""
        drop_count = max(1, MAX_PENDING // 20)
        waiting = self._pending.items()
        oldest = list(islice((key for key, write in waiting if not write.last), drop_count))
        if not oldest:
            oldest = list(islice((key for key, write in waiting if write.is_droppable), drop_count))
        for key in oldest:
            self._pending.pop(key).mark_lost()
        self.dropped += len(oldest)
        self._trim_above = len(self._pending) + drop_count - 1

    @property
    def lag(self) -> int:
        return len(self._pending) + len(self._parked)

    @property
    def is_busy(self) -> bool:
        """Whether writes fail, or more wait than one round can send."""
        return len(self._pending) > (BATCH * MAX_CONCURRENT if self.available else 0)

    async def wait_until_written(self, name: str, seconds: float) -> None:
        """Wait up to `seconds` until no pending key contains `name`."""
        self._wake.set()
        self._hurry.set()
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                while any(name in key for key in self._pending):
                    await self._flushed.wait()

    async def run(self) -> None:
        while True:
            await self._wake.wait()
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(IDLE_GATHER_SECONDS):
                    await self._hurry.wait()
            if self._hurry.is_set() or len(self._pending) >= BATCH * MAX_CONCURRENT:
                await asyncio.sleep(GATHER_SECONDS)
            async with self._lock:
                await self._flush()

    async def drain(self, timeout: float) -> None:
        """Write the pending values, for at most `timeout` seconds."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(timeout):
                while self._pending and self.available:
                    async with self._lock:
                        await self._flush()

    async def _flush(self) -> None:
        self._wake.clear()
        self._hurry.clear()
        if self._flush_timer is not None:
            self._flush_timer.cancel()
            self._flush_timer = None
        batches = self._make_batches()
        if not batches:
            if self._pending:
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(self._retry_seconds):
                        await self._wake.wait()
                self._wake.set()
            return
        sends_everything = sum(map(len, batches)) == len(self._pending)
        errors = await asyncio.gather(*(self._send(batch) for batch in batches))
        self._flushed.set()
        self._flushed = asyncio.Event()
        if why := next(filter(None, errors), ""):
            await self._back_off(why)
            return
        if not self.available:
            log.info("journal.available", waited=len(self._pending))
        self.available = True
        self._retry_seconds = 0.05
        if not sends_everything:
            self._wake.set()

    def _make_batches(self) -> list[dict[str, _Write]]:
        """Return the next transactions, oldest values first. A stream appears in only one of them."""
        batches: list[dict[str, _Write]] = []
        batch: dict[str, _Write] = {}
        size = 0
        in_flight: set[int] = set()
        for key, write in list(self._pending.items()):
            if id(write.fence) in in_flight:
                continue
            if self._is_shard_down(key):
                self._park(key)
                continue
            if (fence := write.fence) and fence.lacks_record and fence.key != key and self.is_queued(fence.key):
                continue
            write.lease_id = write.lease()
            if not write.lease_id:
                continue
            try:
                length = len(write.to_bytes())
            except Exception as error:  # one client's data must not stop the other writes
                log.error("journal.unmade", key=key, exc_info=error)
                del self._pending[key]
                self.dropped += 1
                continue
            if batch and (len(batch) == BATCH or size + length > MAX_BYTES):
                batches.append(batch)
                in_flight.update(id(batched.fence) for batched in batch.values() if batched.fence is not None)
                batch = {}
                size = 0
                if len(batches) == MAX_CONCURRENT:
                    return batches
                if id(write.fence) in in_flight:
                    continue
            batch[key] = write
            size += length
        return [*batches, batch] if batch else batches

    async def _send(self, batch: dict[str, _Write]) -> str:
        """Send one transaction. Return a reason to back off, or ""."""
        fences = {id(write.fence): write.fence for write in batch.values() if write.fence is not None and write.fenced}
        compares = [fence.compare for fence in fences.values()]
        for key, write in batch.items():
            if write.fence is not None and write.fence.key == key:
                write.fence.sent = True  # it may be applied even if the call fails
        try:
            reply = await self._store.txn(
                compares, [write.to_operation(key) for key, write in batch.items()], timeout=3.0
            )
            if not reply.succeeded:
                await self.check_fences(list(fences.values()))
                self._wake.set()  # retry the streams that are still ours
                return ""
        except LeaseLost:
            return "a lease expired"  # retried once the lease is replaced
        except StoreError as error:
            if error.reason != "InvalidRequest":
                return error.message
            self._drop_largest(batch, error.message)
            return ""
        self.written += len(batch)
        for key, write in batch.items():
            if write.fence is not None and write.fence.key == key:
                write.fence.revision = reply.revision_of(key)
                write.fence.lacks_record = False
            if self._pending.get(key) is write:
                del self._pending[key]
            if write.written is not None:
                write.written()
        return ""

    async def check_fences(self, fences: Sequence[Fence]) -> None:
        """Refresh the fences, and drop pending writes of streams that we lost. Raises StoreError."""
        reachable = [fence for fence in fences if not self._is_shard_down(fence.key)]
        for start in range(0, len(reachable), BATCH):
            batch = reachable[start : start + BATCH]
            reply = await self._store.txn([], [Get(fence.key) for fence in batch])
            for fence, kvs in zip(batch, reply.gets, strict=True):
                fence.observe(kvs[0] if kvs else None)
                if fence.lacks_record:
                    self.put_record_again(fence)
        for key in [key for key, write in self._pending.items() if write.fence is not None and write.fence.gone]:
            del self._pending[key]
        if len(reachable) < len(fences):
            raise RequestStoreUnavailable("a shard of the request store is down")

    def _drop_largest(self, batch: dict[str, _Write], why: str) -> None:
        """Drop the largest value of a transaction that etcd rejected."""
        key = max(batch, key=lambda key: len(batch[key].to_bytes()))
        log.error("journal.refused", key=key, size=len(batch[key].to_bytes()), why=why)
        if self._pending.get(key) is batch[key]:
            del self._pending[key]
            self.dropped += 1
        self._wake.set()

    async def _back_off(self, why: str) -> None:
        self.failed_at = asyncio.get_running_loop().time()
        if self.available:
            log.warning("journal.unavailable", why=why, waiting=len(self._pending))
        self.available = False
        await asyncio.sleep(self._retry_seconds)
        self._retry_seconds = min(1.0, self._retry_seconds * 2)
        self._wake.set()
