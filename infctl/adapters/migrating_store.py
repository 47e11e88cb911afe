"""A request store on Valkey that still finds what gateways wrote to etcd, before the switch or during its rollout.

Reads return the keys of both, and Valkey's where both have one. A comparison with one of etcd's revisions is decided by
etcd, and the compared key is written to both, which fences an owner that uses etcd. Once etcd's request data has
expired, no request waits for etcd.
"""

import asyncio
import contextlib
import os
from collections.abc import AsyncIterator, Sequence
from pathlib import Path

from msgspec.structs import replace

from infctl.adapters.polling_watch import watch_by_polling
from infctl.domain.errors import StoreDenied, StoreError
from infctl.ports.request_store import RequestStore
from infctl.ports.store import (
    Compare,
    Delete,
    Get,
    KeyValue,
    Lease,
    Op,
    Put,
    RangeResult,
    Store,
    StoreStatus,
    Target,
    TxnResult,
    Watch,
)

FIRST_VALKEY_REVISION = 10**15  # Valkey's are microseconds since 1970, and etcd's count its writes
CHECK_INTERVAL = 1.0


def merge(older: Sequence[KeyValue], newer: Sequence[KeyValue]) -> tuple[KeyValue, ...]:
    """Join two listings in key order; `newer` wins."""
    by_key = {kv.key: kv for kv in (*older, *newer)}
    return tuple(by_key[key] for key in sorted(by_key))


class MigratingStore:
    """`prefixes` are read from etcd too; `run` narrows them to those that it has keys under.

    The file `marker` exists while it has none, for a process that starts during an etcd outage.
    """

    def __init__(self, etcd: Store, valkey: RequestStore, prefixes: Sequence[str], marker: Path | None = None) -> None:
        self._etcd = etcd
        self._valkey = valkey
        self._prefixes = tuple(prefixes)
        self._marker = marker
        self._in_etcd = () if marker and os.path.exists(marker) else self._prefixes

    async def run(self) -> None:
        while True:
            with contextlib.suppress(StoreError, OSError):
                had_keys = bool(self._in_etcd)
                self._in_etcd = tuple([prefix for prefix in self._prefixes if await self._has_keys(prefix)])
                if self._marker and self._in_etcd:
                    self._marker.unlink(missing_ok=True)
                elif self._marker and had_keys:
                    self._marker.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
                    self._marker.touch()
            await asyncio.sleep(CHECK_INTERVAL)

    async def _has_keys(self, prefix: str) -> bool:
        with contextlib.suppress(StoreDenied):  # the roles of 0.1.0 do not cover stored responses
            return bool((await self._etcd.range(prefix, limit=1, keys_only=True)).kvs)
        return False

    async def get(self, key: str, *, timeout: float = 5.0) -> KeyValue | None:
        kv = await self._valkey.get(key, timeout=timeout)
        if kv is None and key.startswith(self._in_etcd):
            return await self._etcd.get(key, timeout=timeout)
        return kv

    async def range(self, prefix: str, *, timeout: float = 10.0) -> RangeResult:
        listing = await self._valkey.range(prefix, timeout=timeout)
        if not prefix.startswith(self._in_etcd):
            return listing
        return replace(listing, kvs=merge((await self._etcd.range(prefix, timeout=timeout)).kvs, listing.kvs))

    async def scan(self, prefix: str, *, timeout: float = 10.0) -> AsyncIterator[KeyValue]:
        valkey_keys = set()
        async for kv in self._valkey.scan(prefix, timeout=timeout):
            valkey_keys.add(kv.key)
            yield kv
        if prefix.startswith(self._in_etcd):
            async for kv in self._etcd.scan(prefix, timeout=timeout):
                if kv.key not in valkey_keys:
                    yield kv

    async def txn(
        self, compares: Sequence[Compare], then: Sequence[Op], orelse: Sequence[Op] = (), *, timeout: float = 5.0
    ) -> TxnResult:
        if etcd_compares := [compare for compare in compares if _is_for_etcd(compare)]:
            keys = {compare.key for compare in etcd_compares}
            puts = [Put(op.key, op.value, keep_lease=True) for op in then if isinstance(op, Put) and op.key in keys]
            if not (await self._etcd.txn(etcd_compares, puts, timeout=timeout)).succeeded:
                return replace(await self.txn([], orelse, timeout=timeout), succeeded=False)
            compares = [Compare.absent(compare.key) if compare.key in keys else compare for compare in compares]
        result = await self._valkey.txn(compares, then, orelse, timeout=timeout)
        return await self._finish_in_etcd(then if result.succeeded else orelse, result, timeout)

    async def _finish_in_etcd(self, ops: Sequence[Op], result: TxnResult, timeout: float) -> TxnResult:
        """Repeat the deletes and gets of a transaction in etcd, and add what they find."""
        etcd_ops = [op for op in ops if isinstance(op, Get | Delete) and op.key.startswith(self._in_etcd)]
        if not etcd_ops:
            return result
        etcd_result = await self._etcd.txn([], etcd_ops, timeout=timeout)
        older = dict(zip([op for op in etcd_ops if isinstance(op, Get)], etcd_result.gets, strict=True))
        newer = zip([op for op in ops if isinstance(op, Get)], result.gets, strict=True)
        gets = tuple(merge(older.get(get, ()), kvs)[: get.limit or None] for get, kvs in newer)
        return replace(result, gets=gets, deleted=result.deleted + etcd_result.deleted)

    def watch(self, prefix: str, *, start_revision: int) -> Watch:
        return watch_by_polling(lambda: self.range(prefix))

    async def grant(self, ttl_s: float, *, timeout: float = 5.0) -> Lease:
        return await self._valkey.grant(ttl_s, timeout=timeout)

    async def keep_alive(self, lease_id: int, *, timeout: float = 1.5) -> float:
        return await self._valkey.keep_alive(lease_id, timeout=timeout)

    async def revoke(self, lease_id: int, *, timeout: float = 5.0) -> None:
        await self._valkey.revoke(lease_id, timeout=timeout)

    async def status(self, *, timeout: float = 5.0) -> StoreStatus:
        return await self._valkey.status(timeout=timeout)


def _is_for_etcd(compare: Compare) -> bool:
    return compare.target is Target.MOD and 0 < int(compare.operand) < FIRST_VALKEY_REVISION
