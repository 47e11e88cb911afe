"""What a gateway adds when its request data is in Valkey (ADR 20)."""

import asyncio
import math
from collections.abc import Callable
from pathlib import Path

import structlog

from infctl.adapters.migrating_store import MigratingStore
from infctl.adapters.request_store_finder import encode_url
from infctl.domain.errors import StoreError
from infctl.ports.request_store import RequestStoreAddress, RequestStoreCredentials
from infctl.ports.store import Store
from infctl.store.keys import Keys
from infctl_daemon.gateway.journal.leases import RotatingLease
from infctl_daemon.gateway.journal.writer import JournalWriter

PUBLISH_INTERVAL = 60.0
CHECK_INTERVAL = 0.5  # seconds; writes to all shards stall until a dead one is noticed
log = structlog.get_logger()


class ValkeyBackend:
    """`store` holds request data. etcd gets a writer and a lease of its own, so that neither store delays the other.

    `on_loss` is called when a primary may have lost writes, and `on_shards_changed` when a shard goes down or returns.
    """

    def __init__(
        self,
        address: RequestStoreAddress,
        credentials: RequestStoreCredentials,
        *,
        etcd: Store,
        keys: Keys,
        migrated_marker: Path,
        ttl: float,
        on_loss: Callable[[], None],
        on_shards_changed: Callable[[], None],
    ) -> None:
        from infctl.adapters.valkey.store import ValkeyStore  # other gateways need not load its client

        self._url = address.url
        self._keys = keys
        self._valkey = ValkeyStore(address, credentials, keys.root)
        self.store = MigratingStore(etcd, self._valkey, keys.request_data, migrated_marker)
        self.is_shard_down = self._valkey.is_shard_down
        self.is_down = False  # as a whole
        self.disturbed_at = -math.inf  # when it last was down, or its primaries changed
        self._on_loss = on_loss
        self._on_shards_changed = on_shards_changed
        self._replication_ids: set[str] = set()
        self._down_shards: frozenset[str] = frozenset()
        self.etcd_writer = JournalWriter(etcd)
        self.etcd_lease = RotatingLease(etcd, ttl=ttl, interval=PUBLISH_INTERVAL)

    async def run(self) -> None:
        """Also publish the URL, which outlives this gateway for as long as its records do."""
        async with asyncio.TaskGroup() as tasks:
            for component in (self.store, self.etcd_writer, self.etcd_lease):
                tasks.create_task(component.run())
            tasks.create_task(self._watch_primaries())
            while True:
                self.etcd_writer.put(self._keys.request_store, encode_url(self._url), self.etcd_lease.current)
                await asyncio.sleep(PUBLISH_INTERVAL)

    async def _watch_primaries(self) -> None:
        while True:
            if not await self._check_primaries():
                self.disturbed_at = asyncio.get_running_loop().time()
            await asyncio.sleep(CHECK_INTERVAL)

    async def _check_primaries(self) -> bool:
        """Return whether they respond as they did the last time."""
        try:
            ids = await self._valkey.read_replication_ids()
        except StoreError:
            self.is_down = True
            return False
        self.is_down = False
        down_shards = self._valkey.down_shards
        has_new_primary = bool(self._replication_ids and ids - self._replication_ids)
        have_shards_changed = down_shards != self._down_shards
        self._down_shards = down_shards
        if down_shards:
            ids |= self._replication_ids  # one that was only frozen comes back with all its data
        self._replication_ids = ids
        if has_new_primary:
            log.warning("request_store.new_primary", hint="request data is written again from memory")
            self._on_loss()
        if have_shards_changed:
            log.warning("request_store.shards_changed", down=sorted(down_shards))
            self._on_shards_changed()
        return not (has_new_primary or have_shards_changed)

    async def close(self) -> None:
        await self._valkey.close()
