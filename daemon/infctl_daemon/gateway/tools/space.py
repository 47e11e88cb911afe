"""Bounds the tool ledger in time and size.

Every key is on a lease that outlasts the retention. A principal's new records are counted in the etcd version of one
key for each period, so that concurrent claims do not conflict and the counts expire with the records.
"""

import time
from collections.abc import Sequence
from dataclasses import dataclass

from infctl.domain.ids import made_at
from infctl.ports.store import Compare, KeyValue, Put, Relation, Store, Target
from infctl.store.codec import Record, encode
from infctl.store.keys import Keys
from infctl_daemon.gateway.journal.budget import StorageBudget
from infctl_daemon.gateway.journal.leases import KEYS_PER_LEASE
from infctl_daemon.gateway.tools.errors import LedgerFull

PERIODS = 24  # per retention


@dataclass(frozen=True, slots=True)
class ToolSettings:
    """`retention` is in seconds. `max_executions` is per principal."""

    retention: float
    max_executions: int
    max_result_bytes: int


@dataclass(frozen=True, slots=True)
class Reservation:
    """The condition and the write that count a new record, for the transaction that creates it."""

    has_room: Compare
    increment: Put


class LedgerSpace:
    def __init__(self, store: Store, keys: Keys, settings: ToolSettings, budget: StorageBudget) -> None:
        self.settings = settings
        self.budget = budget
        self._store = store
        self._keys = keys
        self._period = settings.retention / PERIODS
        self._lease = 0
        self._lease_uses = 0
        self._rotate_at = 0.0

    def covers(self, request: str) -> bool:
        """Return whether every record of this request must still exist. Clocks may differ by a period."""
        return -self._period <= time.time() - made_at(request) / 1000.0 <= self.settings.retention

    async def lease(self) -> int:
        """Return a lease that outlasts `covers` for any request that it accepts now. Raises StoreError."""
        if self._lease_uses >= KEYS_PER_LEASE // 2 or time.time() >= self._rotate_at:
            now = time.time()
            self._lease = (await self._store.grant(self.settings.retention + 3 * self._period)).id
            self._lease_uses = 0
            self._rotate_at = now + self._period
        self._lease_uses += 1
        return self._lease

    def charge(self, principal: str, size: int) -> None:
        """Count bytes that are written on `lease`."""
        self.budget.charge(principal, size, (time.time() // self._period + PERIODS + 4) * self._period)

    def lease_lost(self) -> None:
        self._rotate_at = 0.0

    async def reserve(self, principal: str, counts: Sequence[KeyValue]) -> Reservation:
        """`counts` are the keys under `Keys.tool_counts`. Raises LedgerFull and StoreError."""
        limit = self.settings.max_executions
        if sum(kv.version for kv in counts) >= limit:
            raise LedgerFull(f"{principal} has {limit} recorded executions (tools.maxExecutions)")
        key = f"{self._keys.tool_counts(principal)}{int(time.time() // self._period * self._period)}"
        room = limit - sum(kv.version for kv in counts if kv.key != key)
        lease = await self.lease()
        return Reservation(Compare(key, Target.VERSION, Relation.LESS, room), Put(key, encode(Record()), lease))
