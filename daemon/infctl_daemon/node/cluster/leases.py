"""The daemon's auxiliary leases: a rotating one for events and a spare one for fault notices.

The spare is granted in advance, so that writing a notice takes one round trip. Serving depends on neither lease, and
both are replaced when they are lost.
"""

import asyncio
import contextlib

from infctl.domain.errors import LeaseLost, StoreError
from infctl.ports.store import Store

EVENT_TTL = 900.0
EVENT_ROTATION = 300.0
MAX_KEYS_PER_LEASE = 128  # with roles on, newer servers check every key of a lease on each put
FAULT_TTL = 600.0
FAULT_REFRESH = 120.0


class RotatingLease:
    """A lease for short-lived keys, replaced after `rotation` seconds or `MAX_KEYS_PER_LEASE` uses."""

    def __init__(self, store: Store, ttl: float = EVENT_TTL, rotation: float = EVENT_ROTATION) -> None:
        self._store = store
        self._ttl = ttl
        self._rotation = rotation
        self._lease = 0
        self._rotate_at = 0.0
        self._uses = 0

    async def get(self) -> int:
        """Return the current lease, granting a new one if it is due. Raises StoreError."""
        now = asyncio.get_running_loop().time()
        if not self._lease or now >= self._rotate_at or self._uses >= MAX_KEYS_PER_LEASE:
            self._lease = (await self._store.grant(self._ttl)).id
            self._rotate_at = now + self._rotation
            self._uses = 0
        self._uses += 1
        return self._lease

    def forget(self) -> None:
        """Drop a lease that the store reported lost."""
        self._lease = 0


class SpareLease:
    """One unused lease. `take` hands it out; `maintain` grants the next and keeps it alive."""

    def __init__(self, store: Store, ttl: float = FAULT_TTL) -> None:
        self._store = store
        self._ttl = ttl
        self._lease = 0
        self._needs_grant = asyncio.Event()
        self._needs_grant.set()

    async def take(self) -> int:
        """Return a lease for one notice, granting one if there is no spare. Raises StoreError."""
        lease = self._lease
        self._lease = 0
        self._needs_grant.set()
        return lease or (await self._store.grant(self._ttl)).id

    async def maintain(self) -> None:
        """Maintain the spare until cancelled. Errors are ignored here and surface in `take`."""
        while True:
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self._needs_grant.wait(), FAULT_REFRESH)
            self._needs_grant.clear()
            try:
                if self._lease:
                    await self._store.keep_alive(self._lease)
                else:
                    self._lease = (await self._store.grant(self._ttl)).id
            except LeaseLost:
                self._lease = 0
                self._needs_grant.set()
            except StoreError:
                await asyncio.sleep(1.0)
                if not self._lease:
                    self._needs_grant.set()
