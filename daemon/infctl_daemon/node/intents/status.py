"""Reads one intent and writes this node's status for it.

Invariants: a status is written by compare-and-swap, in one transaction with its effects; a closed status never changes;
the intent and its statuses are durable until every executor has closed its own, then expire within hours.
"""

import asyncio
from collections.abc import Sequence
from functools import partial

import msgspec

from infctl.domain.backoff import backoff
from infctl.domain.errors import LeaseLost, StoreError
from infctl.domain.operations.intents import CLOSED
from infctl.ports.store import Compare, Get, Op, Put, Store
from infctl.store.codec import BadRecord, decode
from infctl.store.keys import Keys
from infctl.store.records.cluster import Generation
from infctl.store.records.intents import Intent, IntentStatus
from infctl.store.stamp import now_text
from infctl_daemon.node.cluster.leases import RotatingLease

RETENTION_SECONDS = 6 * 3600.0  # as long as events
RETRY_FIRST = 0.2
RETRY_MAX = 5.0


class IntentEntry:
    """One intent. `generation` is the target's registered generation at the last `refresh`."""

    def __init__(self, store: Store, keys: Keys, node: str, intent: Intent, value: bytes, lease: RotatingLease) -> None:
        self._store = store
        self._lease = lease
        self._value = value
        self._node = node
        self._key = keys.intent(intent.intent)
        self._status_key = keys.intent_status(intent.intent, node)
        self._status_key_of = partial(keys.intent_status, intent.intent)
        self._revision = 0
        self.intent = intent
        self.status: IntentStatus | None = None
        self.generation = 0

    def next_status(self, state: str, **fields: object) -> IntentStatus:
        """Return the current status with these fields changed."""
        base = self.status or IntentStatus(intent=self.intent.intent, executor=f"node/{self._node}", state=state)
        return msgspec.structs.replace(base, state=state, updated_at=now_text(), **fields)

    async def write(
        self, status: IntentStatus, effects: Sequence[Op] = (), compares: Sequence[Compare] = (), *, close: bool = False
    ) -> bool:
        """Write the status together with its effects. Return False if a compare failed. Raises StoreError."""
        if self.closed:  # perhaps by the leader, while this daemon was cut off
            return False
        value = msgspec.json.encode(status)
        guards = [Compare.present(self._key), Compare.unchanged(self._status_key, self._revision)]
        lease = 0
        ops: list[Op] = list(effects)
        if close:
            unchanged, lease, status_puts = await self._prepare_close()
            guards.append(unchanged)
            ops += [Put(self._key, self._value, lease), *status_puts]
        ops.append(Put(self._status_key, value, lease))
        try:
            txn = await self._store.txn([*guards, *compares], ops, [Get(self._status_key)])
        except LeaseLost:
            self._lease.forget()
            raise
        if txn.succeeded:
            self._revision = txn.revision
            self.status = status
            return True
        kv = txn.gets[0][0] if txn.gets and txn.gets[0] else None
        if kv is not None and kv.mod_revision != self._revision:
            # written by an unacknowledged attempt of ours, or by a previous run
            self._revision = kv.mod_revision
            self.status = decode(IntentStatus, kv.value)
            return kv.value == value
        return False

    async def _prepare_close(self) -> tuple[Compare, int, list[Op]]:
        """Return the compare, the lease (0 if other executors are still open) and the puts for a closing write.

        Every closing write rewrites the intent, so one of two concurrent writers retries. Raises StoreError.
        """
        others = [node for node in self.intent.executors if node != self._node]
        txn = await self._store.txn([], [Get(self._key), *(Get(self._status_key_of(node)) for node in others)])
        intent = txn.gets[0]
        statuses = [kvs[0] for kvs in txn.gets[1:] if kvs]
        unchanged = Compare.unchanged(self._key, intent[0].mod_revision if intent else 0)
        if len(statuses) < len(others) or not all(_is_closed(kv.value) for kv in statuses):
            return unchanged, 0, []
        lease = await self._lease.get()
        return unchanged, lease, [Put(kv.key, kv.value, lease) for kv in statuses]

    @property
    def closed(self) -> bool:
        return self.status is not None and self.status.state in CLOSED

    async def close(self, status: IntentStatus, effects: Sequence[Op] = ()) -> None:
        """Write the final status, retrying through store outages, unless it is closed or the intent was deleted."""
        delays = backoff(RETRY_FIRST, RETRY_MAX)
        tries = 0
        while not self.closed:
            try:
                if await self.write(status, effects, close=True):
                    return
                tries += 1
                if tries > 3 + len(self.intent.executors):
                    return  # the intent was deleted
            except StoreError:
                await asyncio.sleep(next(delays))

    async def refresh(self, generation_key: str) -> bool:
        """Read the intent, its status and the generation. Return False if it is gone or invalid. Raises StoreError."""
        reads = [Get(self._key), Get(self._status_key)]
        if generation_key:
            reads.append(Get(generation_key))
        txn = await self._store.txn([], reads)
        kv, status_kv = (kvs[0] if kvs else None for kvs in txn.gets[:2])
        if kv is None:
            return False
        try:
            self.intent = decode(Intent, kv.value)
            self._value = kv.value
            if status_kv is not None:
                self.status = decode(IntentStatus, status_kv.value)
                self._revision = status_kv.mod_revision
            if generation_key and txn.gets[2]:
                self.generation = decode(Generation, txn.gets[2][0].value).generation
        except BadRecord:
            return False
        return True


def _is_closed(value: bytes) -> bool:
    try:
        return decode(IntentStatus, value).state in CLOSED
    except BadRecord:
        return False
