"""What a gateway adds when its request data is in Valkey (ADR 20)."""

from __future__ import annotations

import asyncio

from infctl.adapters.migrating_store import MigratingStore
from infctl.adapters.request_store_finder import encode_url
from infctl.ports.request_store import RequestStoreAddress, RequestStoreCredentials
from infctl.ports.store import Store
from infctl.store.keys import Keys
from infctl_daemon.gateway.journal.leases import RotatingLease
from infctl_daemon.gateway.journal.writer import JournalWriter

PUBLISH_INTERVAL = 60.0


class ValkeyBackend:
    """`store` holds request data. etcd gets a writer and a lease of its own, so that neither store delays the other."""

    def __init__(
        self, address: RequestStoreAddress, credentials: RequestStoreCredentials, *, etcd: Store, keys: Keys, ttl: float
    ) -> None:
        from infctl.adapters.valkey.store import ValkeyStore  # other gateways need not load its client

        self._url = address.url
        self._keys = keys
        self._valkey = ValkeyStore(address, credentials, keys.root)
        self.store = MigratingStore(etcd, self._valkey, keys.request_data)
        self.etcd_writer = JournalWriter(etcd)
        self.etcd_lease = RotatingLease(etcd, ttl=ttl, interval=PUBLISH_INTERVAL)

    async def run(self) -> None:
        """Also publish the URL, which outlives this gateway for as long as its records do."""
        async with asyncio.TaskGroup() as tasks:
            for component in (self.store, self.etcd_writer, self.etcd_lease):
                tasks.create_task(component.run())
            while True:
                self.etcd_writer.put(self._keys.request_store, encode_url(self._url), self.etcd_lease.current)
                await asyncio.sleep(PUBLISH_INTERVAL)

    async def close(self) -> None:
        await self._valkey.close()
