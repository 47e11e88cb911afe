"""Compacts etcd's history. That is global, so by default it is done only to an etcd that holds nobody else's keys."""

import contextlib
import time
from collections import deque

import structlog

from infctl.domain.errors import Compacted, StoreDenied
from infctl.ports.store import Store
from infctl.store.keys import ALL_CLUSTERS, Keys

UNMANAGED_HISTORY_SECONDS = 600.0  # the most that `--auto-compaction-retention=5m` leaves
HISTORY_SECONDS = 60.0  # seconds of history that compaction leaves for watchers
CHECK_INTERVAL = 10.0
log = structlog.get_logger()


class Compactor:
    """`compact` is auto, always or never."""

    def __init__(self, store: Store, keys: Keys, compact: str) -> None:
        self._store = store
        self._keys = keys
        self._compact = compact
        self._history: deque[tuple[float, int]] = deque(maxlen=round(HISTORY_SECONDS / CHECK_INTERVAL) + 2)
        self.compacts = False  # whether we may, as far as we know

    @property
    def history_seconds(self) -> float:
        """For how long a deleted value takes space."""
        return HISTORY_SECONDS + CHECK_INTERVAL if self.compacts else UNMANAGED_HISTORY_SECONDS

    async def check(self, revision: int, *, is_due: bool) -> None:
        """Note etcd's current revision, and compact if that `is_due`. Raises StoreError."""
        now = time.monotonic()
        if self._history and now - self._history[-1][0] < min(CHECK_INTERVAL, HISTORY_SECONDS):
            return
        if is_due or not self._history:
            self.compacts = await self._may_compact()
        self._history.append((now, revision))
        old_revisions = [revision for at, revision in self._history if at <= now - HISTORY_SECONDS]
        if is_due and self.compacts and old_revisions:
            await self._compact_to(old_revisions[-1])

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
            self._compact = "never"
            self.compacts = False
            log.warning("journal.compaction_refused", hint="start etcd with --auto-compaction-retention=5m")
