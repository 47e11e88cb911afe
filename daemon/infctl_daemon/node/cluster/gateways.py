"""Tracks which gateways exist by polling their key names and leases.

Each gateway rewrites its load every two seconds, so a watch would flood every node of a large cluster. A record is read
only when its lease changes, which happens on every restart. A store outage changes nothing (R5).
"""

import asyncio
from collections.abc import Callable

from infctl.domain.errors import StoreError
from infctl.domain.model import Limits
from infctl.ports.store import Store
from infctl_daemon.node.cluster.watcher import OnChange
from infctl_daemon.runtime.log import Logger

MAX_INTERVAL = 5.0
MIN_INTERVAL = 0.1
RETRY_SECONDS = 0.5


def poll_interval(limits: Limits) -> float:
    """Return the poll interval, short enough to notice a lost gateway well before its stream records expire."""
    return min(MAX_INTERVAL, max(MIN_INTERVAL, (limits.resume_window - limits.lease_ttl) / 10))


class GatewayPoller:
    """Calls `on_change(key, value or None, revision)` when a gateway under `prefix` appears, restarts or disappears."""

    def __init__(
        self, store: Store, prefix: str, log: Logger, on_change: OnChange, interval: float = MAX_INTERVAL
    ) -> None:
        self._store = store
        self._prefix = prefix
        self._log = log
        self._on_change = on_change
        self._interval = interval
        self._leases: dict[str, int] = {}

    async def run(self, on_listed: Callable[[], None]) -> None:
        """Poll until cancelled. Call `on_listed` after the first successful poll."""
        is_first = True
        while True:
            try:
                await self.refresh()
            except StoreError:
                await asyncio.sleep(RETRY_SECONDS if is_first else self._interval)
                continue
            if is_first:
                on_listed()
            is_first = False
            await asyncio.sleep(self._interval)

    async def refresh(self) -> None:
        """Raises StoreError."""
        listing = await self._store.range(self._prefix, keys_only=True)
        leases = {kv.key: kv.lease for kv in listing.kvs}
        for key in self._leases.keys() - leases.keys():
            del self._leases[key]
            self._notify(key, None, listing.revision)
        for key, lease in leases.items():
            if self._leases.get(key) != lease and (kv := await self._store.get(key)) is not None:
                self._leases[key] = kv.lease
                self._notify(key, kv.value, kv.mod_revision)

    def _notify(self, key: str, value: bytes | None, revision: int) -> None:
        try:
            self._on_change(key, value, revision)
        except Exception:
            self._log.exception("a change could not be handled", key=key)
