"""Enforces a pool's minReady and disruption budget for planned stops, by compare-and-swap.

Invariants: two drains never decide on the same view; an entry of a node without a lease does not count; only the intent
that made an entry removes it.
"""

from __future__ import annotations

import asyncio

import msgspec

from infctl.domain.engine.embedding import group_role
from infctl.domain.errors import StoreError, StoreUnavailable
from infctl.domain.operations.disruption import DisruptionBlock, judge
from infctl.ports.store import Compare, Get, KeyValue, Put, Store
from infctl.store.codec import BadRecord, Stored, decode, decode_stored, encode
from infctl.store.controller_records import PoolStatus
from infctl.store.intent_records import Disruption, Disruptions
from infctl.store.keys import Keys
from infctl.store.records import EndpointRecord, PoolSpec
from infctl.store.stamp import now_text

MAX_TRIES = 8
RELEASE_TIMEOUT = 600.0
RETRY_SECONDS = 1.0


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
            alive = {name: permit for name, permit in stored.record.groups.items() if await self._is_alive(permit.node)}
            block = judge(
                group,
                pool=pool.name,
                min_ready=pool.min_ready,
                budget=pool.disruptions,
                ready=ready,
                disrupted=alive.keys(),
                below_min=below_min,
            )
            if block is not None or group not in ready:
                return block
            permits = {**alive, group: Disruption(node=self._node, intent=intent, at=now_text())}
            value = stored.encode(msgspec.structs.replace(stored.record, groups=permits))
            # retry if one of the dead nodes has come back
            dead_nodes = {permit.node for name, permit in stored.record.groups.items() if name not in alive}
            compares = [Compare.unchanged(key, kv.mod_revision if kv else 0)]
            compares += [Compare.absent(self._keys.node_lease(node)) for node in sorted(dead_nodes)]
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
        """Release this intent's permit, retrying for up to `RELEASE_TIMEOUT` seconds."""
        key = self._keys.disruption(pool)
        deadline = asyncio.get_running_loop().time() + RELEASE_TIMEOUT
        while asyncio.get_running_loop().time() < deadline:
            try:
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
            except BadRecord:
                return
            except StoreError:
                await asyncio.sleep(RETRY_SECONDS)

    async def release_stale(self, intents: set[str]) -> None:
        """Release this node's permits that belong to none of `intents`. Raises StoreError."""
        for kv in (await self._store.range(self._keys.disruptions)).kvs:
            try:
                record = decode(Disruptions, kv.value)
            except BadRecord:
                continue
            for group, permit in record.groups.items():
                if permit.node == self._node and permit.intent not in intents:
                    await self.release_permit(group, record.pool, permit.intent)

    async def _read_pool(self, pool: str) -> tuple[KeyValue | None, Stored[Disruptions], dict[str, str]]:
        """Read the pool's disruptions and the role of each ready group."""
        key = self._keys.disruption(pool)
        txn = await self._store.txn([], [Get(key), Get(self._keys.endpoints, prefix=True)])
        kv = txn.gets[0][0] if txn.gets[0] else None
        value = kv.value if kv else encode(Disruptions(pool=pool))
        ready: dict[str, str] = {}
        for endpoint_kv in txn.gets[1]:
            try:
                endpoint = decode(EndpointRecord, endpoint_kv.value)
            except BadRecord:
                continue
            if endpoint.pool == pool and endpoint.state == "ready":
                ready[endpoint.group] = group_role(endpoint.role)
        return kv, decode_stored(Disruptions, value), ready

    async def _is_alive(self, node: str) -> bool:
        return node == self._node or await self._store.get(self._keys.node_lease(node)) is not None
