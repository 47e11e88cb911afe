"""One budget in bytes for all that requests put into a store, in total and for each principal.

The total is the store's measured size. A principal's use is counted by the time at which its data expires, and data
that is gone counts on while etcd keeps it as history. Each process publishes its counts in the store, where they
outlive it, whenever they have changed by `1 / PRECISION` of a share.
"""

import asyncio
import contextlib
import math
import os
import time
from collections import Counter, defaultdict
from collections.abc import Callable
from dataclasses import dataclass

import structlog

from infctl.domain.errors import StoreError
from infctl.ports.request_store import RequestStore
from infctl.ports.store import Get, Put
from infctl.store.codec import BadRecord, decode, encode
from infctl.store.records.streams import StorageUsage
from infctl_daemon.gateway.journal.compaction import Compactor

MAX_TOTAL = 0.6  # of the store's capacity
DEFAULT_SHARE = 0.25  # of the total
OVERDRAFT = 1.25  # work that has started may use this much of either limit
COMPACT_ABOVE = 0.4  # of the total
KEY_BYTES = 200  # for a value's key and metadata
PRECISION = 256  # even 32 workers then overlook only an eighth of a share
EXPIRY_STEP = 30  # seconds; an hour of retention then needs only 120 counts
MIN_INTERVAL = 0.1  # bounds the writes that a flood causes
MAX_INTERVAL = 2.0  # so that freed space shows within a client's retry
log = structlog.get_logger()


class BudgetExceeded(StoreError):
    def __init__(self, principal: str, size: int = 0) -> None:
        self.size = size
        super().__init__(f"the storage budget has no room for {principal} (storage.maxBytesPerKey, storage.maxBytes)")


@dataclass(frozen=True, slots=True)
class BudgetSettings:
    max_bytes: int | None = None
    max_bytes_per_key: int | None = None


class StorageBudget:
    """Counts are published under `prefix`. Only etcd has a `compactor`, and a capacity of at most `quota`.

    Unless `has_keys()`, all clients are one principal, whose default share is the whole budget.
    """

    def __init__(
        self,
        store: RequestStore,
        prefix: str,
        settings: BudgetSettings,
        quota: int,
        compactor: Compactor | None = None,
        has_keys: Callable[[], bool] = lambda: False,
    ) -> None:
        self._store = store
        self._prefix = prefix
        self._settings = settings
        self._quota = quota
        self._compactor = compactor
        self._has_keys = has_keys
        self._process_id = os.urandom(8).hex()
        self._local: defaultdict[str, Counter[int]] = defaultdict(Counter)  # bytes by principal and expiry
        self._remote: list[StorageUsage] = []
        self._used: Counter[str] = Counter()
        self._unpublished: Counter[str] = Counter()
        self._reserved: Counter[str] = Counter()
        self._measured_bytes = 0
        self._unmeasured_bytes = 0  # written since the check before the last, because etcd reports its size late
        self._unchecked_bytes = 0  # written since the last check
        self._wake = asyncio.Event()
        self._set_capacity(quota)

    def _set_capacity(self, capacity: int) -> None:
        settings = self._settings
        self.total = min(settings.max_bytes or capacity, int(MAX_TOTAL * capacity))
        self.share = settings.max_bytes_per_key or int(self.total * (DEFAULT_SHARE if self._has_keys() else 1))

    def has_room(self, principal: str, size: int = 0, *, started: bool = False) -> bool:
        """Return whether `size` more bytes fit; with `started`, for work that was admitted earlier."""
        factor = OVERDRAFT if started else 1
        in_share = self._used[principal] + self._reserved[principal] + size
        in_total = self._measured_bytes + self._unmeasured_bytes + self._reserved.total() + size
        return in_share <= factor * self.share and in_total <= factor * self.total

    def reserve(self, principal: str, size: int) -> None:
        """Hold room for a write that is being prepared. A negative `size` returns it."""
        self._reserved += Counter({principal: size})

    def charge(self, principal: str, size: int, expires_at: float) -> None:
        """Count a write."""
        self._count(principal, size, expires_at)
        self._unmeasured_bytes += size
        self._unchecked_bytes += size
        if self._unchecked_bytes * PRECISION >= self.share:
            self._wake.set()

    def charge_history(self, principal: str, size: int) -> None:
        """Count a value that is soon overwritten."""
        if self._compactor is not None:
            self.charge(principal, size, time.time())

    def refund(self, principal: str, size: int, expires_at: float) -> None:
        """Count the early deletion of what any gateway has charged."""
        self._count(principal, -size, expires_at)
        if self._compactor is not None:
            self._count(principal, size, time.time())

    def _count(self, principal: str, size: int, expires_at: float) -> None:
        self._local[principal][math.ceil(expires_at / EXPIRY_STEP) * EXPIRY_STEP] += size
        self._used[principal] += size
        self._unpublished[principal] += abs(size)

    def reset(self) -> None:
        """Forget our counts, because the store may have lost their data. What is written again counts again."""
        for principal, counts in self._local.items():
            self._used[principal] -= counts.total()
            self._local[principal] = Counter(dict.fromkeys(counts, 0))
            if counts:
                self._unpublished[principal] = self.share
        self._wake.set()

    def count_live(self, principal: str) -> int:
        """Return the principal's bytes that are neither history nor about to expire."""
        soon = time.time() + EXPIRY_STEP
        remote = [usage.bytes_until for usage in self._remote if usage.principal == principal]
        return sum(_sum_after(counts, soon) for counts in (self._local[principal], *remote))

    async def run(self) -> None:
        while True:
            self._wake.clear()
            await self.check()
            await asyncio.sleep(MIN_INTERVAL)
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(MAX_INTERVAL):
                    await self._wake.wait()

    async def check(self) -> None:
        """Exchange counts with the other gateways, and measure the store. On an error the last results stand."""
        oldest = time.time() - (self._compactor.history_seconds if self._compactor else 0)
        with contextlib.suppress(StoreError):
            await self._read_counts()
            await self._publish_counts(oldest)
        self._used.clear()
        for principal, counts in list(self._local.items()):
            for expiry in [expiry for expiry in counts if expiry <= oldest]:
                del counts[expiry]
            self._used[principal] = counts.total()
            if not counts:
                del self._local[principal], self._unpublished[principal]
        for usage in self._remote:
            self._used[usage.principal] += _sum_after(usage.bytes_until, oldest)
        with contextlib.suppress(StoreError):
            await self._measure()

    async def _read_counts(self) -> None:
        (kvs,) = (await self._store.txn([], [Get(self._prefix, prefix=True)], timeout=2.0)).gets
        self._remote = []
        for kv in kvs:
            if not kv.key.endswith(self._process_id):
                with contextlib.suppress(BadRecord):
                    self._remote.append(decode(StorageUsage, kv.value))

    async def _publish_counts(self, oldest: float) -> None:
        for principal, change in list(self._unpublished.items()):
            if change * PRECISION >= self.share:
                usage = StorageUsage(principal=principal, bytes_until=dict(self._local[principal]))
                lease = await self._store.grant(max(EXPIRY_STEP, max(usage.bytes_until) - oldest))
                key = f"{self._prefix}{principal}/{self._process_id}"
                await self._store.txn([], [Put(key, encode(usage), lease.id)])
                self._unpublished[principal] -= change

    async def _measure(self) -> None:
        status = await self._store.status()
        was_full = self._measured_bytes > self.total
        capacity = status.quota or self._quota
        self._set_capacity(min(capacity, self._quota) if self._compactor else capacity)
        # if it is not reported, `infctl doctor` says so
        self._measured_bytes = status.db_size_in_use or self._used.total()
        self._unmeasured_bytes = self._unchecked_bytes
        self._unchecked_bytes = 0
        if was_full != (self._measured_bytes > self.total):
            hint = "run infctl doctor"
            log.warning("journal.space", full=not was_full, in_use=self._measured_bytes, budget=self.total, hint=hint)
        if self._compactor is not None:
            await self._compactor.check(status.revision, is_due=self._measured_bytes > COMPACT_ABOVE * self.total)


def _sum_after(bytes_until: dict[int, int], moment: float) -> int:
    return sum(size for expiry, size in bytes_until.items() if expiry > moment)
