"""Stores finished responses of the Responses API in memory, with a copy in the request store for the other gateways.

No request waits for a write or fails with it. A principal that nears its share of the budget loses its oldest copies,
whichever gateway wrote them. A response that does not fit yet waits in memory, and the newest is written first.
"""

import asyncio
import contextlib
import time
from dataclasses import dataclass

import structlog
from msgspec.structs import replace

from infctl.domain.errors import RequestStoreUnavailable, StoreError
from infctl.ports.store import Compare, Delete, Get, Put
from infctl.store.codec import BadRecord, Record, encode
from infctl.store.records.streams import Charge, ResponseRecord
from infctl.store.stamp import now_ms
from infctl_daemon.gateway.context import GatewayContext
from infctl_daemon.gateway.journal.blocks import BlockStore
from infctl_daemon.gateway.journal.budget import KEY_BYTES, BudgetExceeded
from infctl_daemon.gateway.journal.leases import RotatingLease
from infctl_daemon.gateway.journal.split_record import Content, join, split
from infctl_daemon.gateway.journal.txn_batch import TxnBatcher
from infctl_daemon.gateway.resume.response_cache import ResponseCache

MAX_RESPONSE_SHARE = 1 / 8  # of `max_bytes`: one response must not evict all others
EVICT_ABOVE = 0.75  # of a share; the rest is for history, the journal and the ledger
BATCH_RESPONSES = 50  # responses of a principal that are written or evicted in one round
BATCH_SHARE = 1 / 32  # of a share
GATHER_SECONDS = 0.02  # seconds between rounds
RETRY_SECONDS = 1.0
LEASE_INTERVAL = 60.0
READ_TIMEOUT = 2.0
log = structlog.get_logger()


class ResponseDeleted(Exception):
    """A client has deleted the response."""


@dataclass(frozen=True, slots=True)
class ResponseSettings:
    """`retention` is in seconds; 0 stores nothing."""

    retention: float
    max_bytes: int


class ResponseStore:
    """Responses by request id. `run` and `lease.run` must be running."""

    def __init__(self, context: GatewayContext, blocks: BlockStore, settings: ResponseSettings) -> None:
        self.settings = settings
        # the mark of a deleted response must also outlive its request
        ttl = max(settings.retention, context.limits.resume_window) + 2 * LEASE_INTERVAL
        self.lease = RotatingLease(blocks.store, ttl=ttl, interval=LEASE_INTERVAL)
        self._context = context
        self._keys = context.keys
        self._blocks = blocks
        self._store = blocks.store
        self._budget = blocks.budget
        self._writes = blocks.store if context.valkey_url else TxnBatcher(blocks.store)  # shards fail separately
        self._cache = ResponseCache(settings.max_bytes)
        self._flush_lock = asyncio.Lock()
        self._wake = asyncio.Event()
        self._retry_at: dict[str, float] = {}  # by principal whose last write failed

    async def put(self, request: str, record: ResponseRecord) -> None:
        expires_ms = now_ms() + self.settings.retention * 1000.0
        context = self._context
        record = replace(record, expires_ms=expires_ms, owner_peer=context.peer, owner_loopback=context.loopback)
        content = await asyncio.to_thread(split, record, record.principal)
        if content.size > MAX_RESPONSE_SHARE * self.settings.max_bytes:
            log.warning("responses.too_large", request_id=request, size=content.size, hint="raise responses.maxBytes")
            return
        self._cache.add(request, content, expires_ms)
        self._wake.set()

    def write_all_again(self) -> None:
        self._cache.mark_all_unwritten()
        self._wake.set()

    async def get_cached(self, request: str) -> ResponseRecord | None:
        """Return a response from memory, without asking the store whether it was deleted."""
        cached = self._cache.entries.get(request)
        if cached is None or cached.expires_ms <= now_ms():
            return None
        return await asyncio.to_thread(join, ResponseRecord, cached.content)

    async def check_deleted(self, request: str) -> bool:
        """Drop a response from memory if the store says that it was deleted, and return whether it does."""
        with contextlib.suppress(StoreError):
            if await self._store.get(self._keys.response_deleted(request), timeout=READ_TIMEOUT):
                self._cache.remove(request)
                return True
        return False

    async def get(self, request: str) -> ResponseRecord | None:
        """Return a stored response. Raises ResponseDeleted, and StoreError if only the store could have it."""
        if record := await self.get_cached(request):
            if await self.check_deleted(request):
                raise ResponseDeleted
            return record
        reads = [Get(self._keys.response_deleted(request)), Get(self._keys.response(request))]
        deleted, stored = (await self._store.txn([], reads, timeout=READ_TIMEOUT)).gets
        if deleted:
            raise ResponseDeleted
        try:
            record = await self._blocks.load(ResponseRecord, stored[0].value) if stored else None
        except BadRecord as error:
            log.warning("store.bad_record", key=self._keys.response(request), why=error.message)
            return None
        return record if record is not None and record.expires_ms > now_ms() else None

    async def forget(self, request: str) -> None:
        """Drop a response from memory, and wait for a write of it that is under way."""
        self._cache.remove(request)
        async with self._flush_lock:
            pass

    async def delete(self, request: str, principal: str) -> None:
        """Delete a response, and leave a mark that hides copies in memory and stops late writes. Raises StoreError."""
        await self._store.txn([], [Put(self._keys.response_deleted(request), encode(Record()), self._require_lease())])
        self._budget.charge(principal, KEY_BYTES, time.time() + self.lease.ttl)
        await self._erase(request, principal)

    async def _erase(self, request: str, principal: str) -> None:
        key = self._keys.response(request)
        index_key = self._keys.response_index(principal) + request
        records, charges = (await self._store.txn([], [Get(key), Get(index_key), Delete(key), Delete(index_key)])).gets
        for charge in charges:
            self._blocks.refund(principal, charge)
        for record in records:
            await self._blocks.release(key, record.value)

    async def run(self) -> None:
        while True:
            self._wake.clear()
            self._cache.remove_expired()
            if await self._flush():
                await asyncio.sleep(GATHER_SECONDS)
                continue
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(RETRY_SECONDS if self._retry_at else LEASE_INTERVAL):
                    await self._wake.wait()

    async def drain(self, timeout: float) -> None:
        """Write the pending responses, for at most `timeout` seconds."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(timeout):
                while await self._flush():
                    pass

    async def _flush(self) -> bool:
        """Write some responses of each principal. Return whether any were due."""
        async with self._flush_lock:
            waiting = [principal for principal, entries in self._cache.unwritten.items() if entries]
            due = [principal for principal in waiting if self._retry_at.get(principal, 0) <= self._context.now()]
            await asyncio.gather(*map(self._flush_principal, due))
            return bool(due)

    async def _flush_principal(self, principal: str) -> None:
        batch: dict[str, Content] = {}
        size = 0
        for request, cached in reversed(self._cache.unwritten.get(principal, {}).items()):
            size += cached.content.size
            if batch and (len(batch) == BATCH_RESPONSES or size > BATCH_SHARE * self._budget.share):
                break
            batch[request] = cached.content
        outcomes = await asyncio.gather(*map(self._write, batch, batch.values(), strict=True))
        errors = [error for error in outcomes if error]
        unreachable = [
            request
            for request, error in zip(batch, outcomes, strict=True)
            if isinstance(error, RequestStoreUnavailable)
        ]
        if unreachable:  # the others may be on shards that work
            self._cache.postpone(principal, unreachable)
        needed = max((error.size for error in errors if isinstance(error, BudgetExceeded)), default=0)
        with contextlib.suppress(StoreError):
            await self._evict(principal, needed)
        if errors:
            if principal not in self._retry_at:
                hint = "its stored responses are served only by this gateway"
                log.warning("responses.not_shared", principal=principal, why=errors[0].message, hint=hint)
            is_shard_failure = unreachable and not all(outcomes)
            self._retry_at[principal] = self._context.now() + (0.0 if is_shard_failure else RETRY_SECONDS)
        elif self._retry_at.pop(principal, None):
            log.info("responses.shared", principal=principal)

    async def _write(self, request: str, content: Content) -> StoreError | None:
        """Copy a response to the store, unless it could never fit. Return why that must be tried again."""
        principal = content.record.principal
        if content.size > EVICT_ABOVE * self._budget.share:
            hint = "raise storage.maxBytesPerKey"
            log.warning("responses.too_large", request_id=request, size=content.size, hint=hint)
        else:
            try:
                await self._write_record(request, principal, content)
            except StoreError as error:
                return error
        self._cache.unwritten.get(principal, {}).pop(request, None)
        return None

    async def _write_record(self, request: str, principal: str, content: Content) -> None:
        key = self._keys.response(request)
        split_value = encode(content.record)
        try:
            value = await self._blocks.put(key, ResponseRecord, content, self.lease.ttl, started=False)
            charge = Charge(size=len(value) + 2 * KEY_BYTES, expires_at=int(time.time() + self.lease.ttl))
            if not self._budget.has_room(principal, charge.size, started=value == split_value):
                raise BudgetExceeded(principal, charge.size)
        except BudgetExceeded:
            await self._blocks.release(key, split_value)  # a deletion would not find them
            raise
        index_key = self._keys.response_index(principal) + request
        puts = [Put(key, value, self._require_lease()), Put(index_key, encode(charge), self._require_lease())]
        if (await self._writes.txn([Compare.absent(self._keys.response_deleted(request))], puts)).succeeded:
            self._budget.charge(principal, charge.size, charge.expires_at)
        else:
            self._cache.remove(request)
            await self._store.txn([], [Delete(index_key)])  # Valkey's comparison did not guard it
            await self._blocks.release(key, value)

    async def _evict(self, principal: str, needed: int) -> None:
        """Delete the principal's oldest responses from the store while it is near its share."""
        limit = min(EVICT_ABOVE * self._budget.share, self._budget.share - needed)
        if self._budget.count_live(principal) <= limit:
            return
        index = self._keys.response_index(principal)
        for kv in (await self._store.txn([], [Get(index, prefix=True, limit=BATCH_RESPONSES)])).gets[0]:
            await self._erase(kv.key.removeprefix(index), principal)
            if self._budget.count_live(principal) <= limit:
                return

    def _require_lease(self) -> int:
        """Raises StoreError."""
        if not (lease := self.lease.current()):
            raise StoreError("no lease yet")
        return lease
