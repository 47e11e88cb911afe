"""Keeps etcd below its quota, where it would refuse every write of every client.

As it fills, a gateway first compacts its history, then stops journalling new requests, and at last stops recording
ordinary streams. Compaction is global, so by default it is done only to an etcd that holds nobody else's keys.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections import deque

import structlog

from infctl.domain.errors import Compacted, StoreDenied, StoreError
from infctl.ports.store import Store, StoreStatus
from infctl.store.keys import ALL_CLUSTERS, Keys

COMPACT_ABOVE, FULL_ABOVE, CRITICAL_ABOVE = 0.25, 0.6, 0.8  # shares of the quota
HISTORY = 60.0  # seconds of history that compaction leaves for watchers
CHECK_INTERVAL = 10.0
log = structlog.get_logger()


class SpaceGuard:
    """`quota` is in bytes, and applies unless etcd reports a smaller one. `compact` is auto, always or never.

    `used` is the share of the quota in use.
    """

    def __init__(self, store: Store, keys: Keys, quota: int, compact: str) -> None:
        self._store = store
        self._keys = keys
        self._quota = self.quota = quota
        self._compact = compact
        self._history: deque[tuple[float, int]] = deque(maxlen=round(HISTORY / CHECK_INTERVAL) + 2)
        self.used = 0.0
        self.compacts = False  # whether we may, as far as we know

    @property
    def full(self) -> bool:
        return self.used > FULL_ABOVE

    @property
    def critical(self) -> bool:
        return self.used > CRITICAL_ABOVE

    async def run(self) -> None:
        while True:
            await self.check()
            await asyncio.sleep(CHECK_INTERVAL)

    async def check(self) -> None:
        """Measure etcd's size, and compact it if that is due. On an error the last result stands."""
        with contextlib.suppress(StoreError):
            status = await self._store.status(timeout=2.0)
            self._measure(status)
            if self.used > COMPACT_ABOVE or not self._history:
                self.compacts = await self._may_compact()
            self._history.append((time.monotonic(), status.revision))
            old = [revision for at, revision in self._history if at <= time.monotonic() - HISTORY]
            if self.used > COMPACT_ABOVE and self.compacts and old:
                await self._compact_to(old[-1])

    def _measure(self, status: StoreStatus) -> None:
        if not status.db_size_in_use:
            return  # not reported; `infctl doctor` says so
        quota, before = min(self._quota, status.quota or self._quota), (self.full, self.critical)
        self.quota, self.used = quota, status.db_size_in_use / quota
        if before != (self.full, self.critical):
            hint = "run infctl doctor"
            log.warning("journal.space", full=self.full, in_use=status.db_size_in_use, quota=quota, hint=hint)

    async def _may_compact(self) -> bool:
        if self._compact != "auto":
            return self._compact == "always"
        with contextlib.suppress(StoreDenied):
            return await self._store.holds_only(ALL_CLUSTERS)
        with contextlib.suppress(StoreDenied):  # roles hide other keys, so `infctl auth init` has looked for us
            return await self._store.get(self._keys.dedicated) is not None
        return False

    async def _compact_to(self, revision: int) -> None:
        try:
            await self._store.compact(revision)
        except Compacted:
            pass  # by another gateway
        except StoreDenied:
            self._compact, self.compacts = "never", False
            log.warning("journal.compaction_refused", hint="start etcd with --auto-compaction-retention=5m")
