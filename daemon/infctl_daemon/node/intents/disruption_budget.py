"""Enforces a pool's minReady and disruption budget for planned stops, by compare-and-swap.

Invariants: two drains never decide on the same view; a permit counts only while its operation runs (`check_permits`),
so a release that is lost blocks nothing.
"""

import contextlib

import msgspec

from infctl.domain.engine.embedding import group_role
from infctl.domain.errors import StoreError, StoreUnavailable
from infctl.domain.operations.disruption import DisruptionBlock, judge
from infctl.ports.store import Compare, Get, KeyValue, Put, Store
from infctl.store.codec import BadRecord, Stored, decode, decode_stored, encode
from infctl.store.keys import Keys
from infctl.store.permits import check_permits, decode_endpoints
from infctl.store.records.cluster import PoolSpec
from infctl.store.records.controller import PoolStatus
from infctl.store.records.intents import Disruption, Disruptions
from infctl.store.stamp import now_text

MAX_TRIES = 8


class DisruptionBudget:
    """Grants and releases disruption permits for one node's drains."""

    def __init__(self, store: Store, keys: Keys, node: str) -> None:
        self._store = store
        self._keys = keys
        self._node = node

    async def acquire(self, group: str, pool: PoolSpec, intent: str, *, below_min: bool) -> DisruptionBlock | None:
        """Take a permit and return None, or return why the drain must wait. Raises StoreError."""
        key = self._keys.disruption(pool.name)
        for _ in range(MAX_TRIES):
            kv, stored, roles = await self._read_pool(pool.name)
            # minReady applies per role: a decode worker cannot replace a prefill worker
            ready = {name for name, role in roles.items() if role == roles.get(group)}
            others = await check_permits(self._store, self._keys, stored.record)
            block = judge(
                group,
                pool=pool.name,
                min_ready=pool.min_ready,
                budget=pool.disruptions,
                ready=ready,
                disrupted=others.valid.keys(),
                holders=others.holders,
                below_min=below_min,
            )
            if block is not None or group not in ready:
                return block
            permits = {**others.valid, group: Disruption(node=self._node, intent=intent, at=now_text())}
            value = stored.encode(msgspec.structs.replace(stored.record, groups=permits))
            compares = [Compare.unchanged(key, kv.mod_revision if kv else 0), *others.compares]
            if (await self._store.txn(compares, [Put(key, value)])).succeeded:
                return None
        raise StoreUnavailable("too many concurrent changes to the pool's disruptions")

    async def awaits_replacement(self, group: str, pool: str, intent: str) -> bool:
        """Check whether the controller may still start a group in place of this one. Raises StoreError."""
        txn = await self._store.txn([], [Get(self._keys.controller_pause), Get(self._keys.pool_status(pool))])
        pause, status = txn.gets
        try:
            return not pause and bool(status) and decode(PoolStatus, status[0].value).may_stop.get(group) != intent
        except BadRecord:
            return False

    async def release_permit(self, group: str, pool: str, intent: str) -> None:
        """Release this intent's permit, so that the next drain starts at once."""
        key = self._keys.disruption(pool)
        with contextlib.suppress(StoreError, BadRecord):
            for _ in range(MAX_TRIES):
                kv = await self._store.get(key)
                if kv is None:
                    return
                stored = decode_stored(Disruptions, kv.value, kv.mod_revision)
                own_permit = stored.record.groups.get(group)
                if own_permit is None or own_permit.intent != intent:
                    return
                permits = {name: permit for name, permit in stored.record.groups.items() if name != group}
                value = stored.encode(msgspec.structs.replace(stored.record, groups=permits))
                if (await self._store.txn([Compare.unchanged(key, kv.mod_revision)], [Put(key, value)])).succeeded:
                    return

    async def _read_pool(self, pool: str) -> tuple[KeyValue | None, Stored[Disruptions], dict[str, str]]:
        """Read the pool's disruptions and the role of each ready group."""
        key = self._keys.disruption(pool)
        txn = await self._store.txn([], [Get(key), Get(self._keys.endpoints, prefix=True)])
        kv = txn.gets[0][0] if txn.gets[0] else None
        value = kv.value if kv else encode(Disruptions(pool=pool))
        ready = {
            endpoint.group: group_role(endpoint.role)
            for endpoint in decode_endpoints(txn.gets[1])
            if endpoint.pool == pool and endpoint.state == "ready"
        }
        return kv, decode_stored(Disruptions, value), ready


async def remove_ended_permits(store: Store, keys: Keys) -> None:
    """Remove the permits that no longer count, because their release was lost. Raises StoreError."""
    for kv in (await store.range(keys.disruptions)).kvs:
        with contextlib.suppress(BadRecord):
            stored = decode_stored(Disruptions, kv.value)
            permits = await check_permits(store, keys, stored.record)
            if permits.valid != stored.record.groups:
                value = stored.encode(msgspec.structs.replace(stored.record, groups=permits.valid))
                await store.txn([Compare.unchanged(kv.key, kv.mod_revision), *permits.compares], [Put(kv.key, value)])
