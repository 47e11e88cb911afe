"""Stores finished responses of the Responses API in memory, with a copy in etcd for the other gateways.

No request waits for a write or fails with it. Memory is bounded by age and size, and etcd holds no more than memory
does. Writes are limited to a share of etcd's quota per second, newest first, and pause well before the journal would.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections import OrderedDict
from dataclasses import dataclass
from itertools import islice

import structlog
from msgspec.structs import replace

from infctl.domain.errors import StoreError
from infctl.ports.store import Delete, Get, Op, Put, Store
from infctl.store.codec import BadRecord, Record, decode, encode
from infctl.store.stamp import now_ms
from infctl.store.stream_records import ResponseRecord
from infctl_daemon.gateway.context import GatewayContext
from infctl_daemon.gateway.journal.leases import RotatingLease
from infctl_daemon.gateway.journal.space import SpaceGuard
from infctl_daemon.gateway.journal.writer import BATCH, MAX_BYTES

OVERHEAD = 300  # bytes per response, for its key and bookkeeping
LARGEST = 1 / 8  # of `max_bytes`: one response must not evict all others
FULL_ABOVE = 0.4  # of etcd's quota
WRITE_RATE = 1 / 1024  # of etcd's quota per second; etcd holds evicted values until it is compacted
GATHER = 0.05  # seconds between transactions, at least
RETRY = 1.0
LEASE_EVERY = 60.0
READ_TIMEOUT = 2.0
log = structlog.get_logger()


class ResponseDeleted(Exception):
    """A client has deleted the response."""


@dataclass(frozen=True, slots=True)
class ResponseSettings:
    """`retention` is in seconds; 0 stores nothing."""

    retention: float = 3600.0
    max_bytes: int = 128 << 20


@dataclass(slots=True)
class _Entry:
    value: bytes
    expires_ms: float
    sent: bool = False  # etcd may have it


class ResponseStore:
    """Responses by request id. `run` and `lease.run` must be running."""

    def __init__(self, context: GatewayContext, store: Store, settings: ResponseSettings, space: SpaceGuard) -> None:
        self.settings = settings
        # the mark of a deleted response must also outlive its request
        ttl = max(settings.retention, context.limits.resume_window) + 2 * LEASE_EVERY
        self.lease = RotatingLease(store, ttl=ttl, every=LEASE_EVERY)
        self._keys, self._store, self._space = context.keys, store, space
        self._entries: OrderedDict[str, _Entry] = OrderedDict()
        self._size = 0
        self._unwritten: dict[str, _Entry] = {}
        self._evicted: list[str] = []  # still in etcd
        self._wake = asyncio.Event()
        self._problem = ""

    def put(self, request: str, record: ResponseRecord) -> None:
        expires_ms = now_ms() + self.settings.retention * 1000.0
        entry = _Entry(encode(replace(record, expires_ms=expires_ms)), expires_ms)
        if len(entry.value) > LARGEST * self.settings.max_bytes:
            log.warning(
                "responses.too_large", request_id=request, size=len(entry.value), hint="raise responses.maxBytes"
            )
            return
        self._forget(request)
        self._entries[request] = entry
        self._size += len(entry.value) + OVERHEAD
        if len(entry.value) <= MAX_BYTES:
            self._unwritten[request] = entry
        self._evict()
        self._wake.set()

    async def get(self, request: str) -> ResponseRecord | None:
        """Return a stored response. Raises ResponseDeleted, and StoreError if only etcd could have it."""
        entry = self._entries.get(request)
        value = entry.value if entry else None
        keys = [self._keys.response_deleted(request), *([] if entry else [self._keys.response(request)])]
        try:
            deleted, *found = (await self._store.txn([], [Get(key) for key in keys], timeout=READ_TIMEOUT)).gets
        except StoreError:
            if entry is None:
                raise
        else:
            if deleted:
                self._forget(request)
                raise ResponseDeleted
            value = found[0][0].value if found and found[0] else value
        try:
            record = decode(ResponseRecord, value) if value else None
        except BadRecord as error:
            log.warning("store.bad_record", key=self._keys.response(request), why=error.message)
            return None
        return record if record is not None and record.expires_ms > now_ms() else None

    async def delete(self, request: str) -> None:
        """Delete a response, and leave a mark that hides other gateways' copies and late writes. Raises StoreError."""
        mark = Put(self._keys.response_deleted(request), encode(Record()), self._lease())
        await self._store.txn([], [Delete(self._keys.response(request)), mark])
        self._forget(request)

    def _forget(self, request: str) -> None:
        self._unwritten.pop(request, None)
        if (entry := self._entries.pop(request, None)) is not None:
            self._size -= len(entry.value) + OVERHEAD

    def _evict(self) -> None:
        """Drop the oldest responses while they are expired or take too much memory."""
        while self._entries:
            request, entry = next(iter(self._entries.items()))
            if self._size <= self.settings.max_bytes and entry.expires_ms > now_ms():
                return
            self._forget(request)
            if entry.sent:
                self._evicted.append(request)

    async def run(self) -> None:
        while True:
            self._wake.clear()
            self._evict()
            if self._unwritten or self._evicted:
                await asyncio.sleep(await self._flush())
                continue
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(LEASE_EVERY):
                    await self._wake.wait()

    async def drain(self, timeout: float) -> None:
        """Write the pending responses, for at most `timeout` seconds."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(timeout):
                while self._unwritten and not self._problem:
                    await self._flush()

    async def _flush(self) -> float:
        """Send one transaction, and return the seconds to wait before the next."""
        evicted = self._evicted[: BATCH // 2]
        ops: list[Op] = [Delete(self._keys.response(request)) for request in evicted]
        written, size = [], 0
        try:
            if room := self._space.used <= FULL_ABOVE:
                for request, entry in islice(reversed(self._unwritten.items()), BATCH - len(ops)):
                    if size + len(entry.value) > MAX_BYTES:
                        break
                    size, entry.sent = size + len(entry.value), True
                    written.append(request)
                    ops.append(Put(self._keys.response(request), entry.value, self._lease()))
            if ops:
                await self._store.txn([], ops)
        except StoreError as error:
            self._report(error.message)
            return RETRY
        self._evicted = [request for request in self._evicted if request not in evicted]
        for request in written:
            self._unwritten.pop(request, None)
        self._report("" if room else f"etcd is more than {FULL_ABOVE:.0%} full")
        return max(GATHER, size / (WRITE_RATE * self._space.quota)) if ops else RETRY

    def _lease(self) -> int:
        """Raises StoreError."""
        if not (lease := self.lease.current()):
            raise StoreError("no lease yet")
        return lease

    def _report(self, problem: str) -> None:
        if problem and not self._problem:
            log.warning("responses.not_shared", why=problem, hint="stored responses are served only by this gateway")
        elif self._problem and not problem:
            log.info("responses.shared")
        self._problem = problem
