"""Watches gateways, endpoints, disruptions and pools while any drain is running.

Listeners are not called before the first complete list. During a store outage the last view stays in effect (R5).
"""

import asyncio
from collections.abc import Callable

from infctl.ports.store import Store
from infctl.store.codec import BadRecord, decode
from infctl.store.keys import Keys
from infctl.store.records.cluster import EndpointRecord
from infctl.store.records.gateways import GatewayRecord
from infctl_daemon.node.cluster.watcher import StoreWatcher
from infctl_daemon.runtime.log import Logger
from infctl_daemon.runtime.tasks import cancel_and_wait


class ClusterDrainView:
    """Calls `on_gateways` when a gateway's record changes, and `on_rules` when a blocked drain should retry."""

    def __init__(self, store: Store, keys: Keys, log: Logger) -> None:
        self._store = store
        self._keys = keys
        self._log = log
        self._task: asyncio.Task[None] | None = None
        self._drain_count = 0
        self.synced = False
        self.gateways: dict[str, GatewayRecord] = {}
        self.endpoints: dict[str, EndpointRecord] = {}
        self.on_gateways: set[Callable[[], None]] = set()
        self.on_rules: set[Callable[[], None]] = set()

    def enter(self) -> None:
        """Register a drain; the first one starts the watch."""
        self._drain_count += 1
        if self._task is None:
            self._task = asyncio.get_running_loop().create_task(self._watch(), name="drain surroundings")

    def leave(self) -> None:
        """Unregister a drain; the last one stops the watch."""
        self._drain_count -= 1
        if not self._drain_count and self._task is not None:
            self._task.cancel()
            self._task = None
            self.synced = False
            self.gateways.clear()
            self.endpoints.clear()

    async def close(self) -> None:
        if self._task is not None:
            await cancel_and_wait(self._task)

    async def _watch(self) -> None:
        keys = self._keys
        prefixes = (keys.gateways, keys.endpoints, keys.disruptions, keys.pools)
        watcher = StoreWatcher(self._store, prefixes, self._log, self._on_change)
        revision = await watcher.list()
        self.synced = True
        self._notify(self.on_gateways)
        self._notify(self.on_rules)
        await watcher.follow(revision)

    def _on_change(self, key: str, value: bytes | None, revision: int) -> None:
        try:
            match self._keys.parts(key):
                case ("gateways", name):
                    self._update(self.gateways, name, decode(GatewayRecord, value) if value is not None else None)
                    self._notify(self.on_gateways)
                case ("endpoints", name):
                    self._update(self.endpoints, name, decode(EndpointRecord, value) if value is not None else None)
                    self._notify(self.on_rules)
                case ("disruptions", _) | ("pools", _, "spec" | "status"):
                    self._notify(self.on_rules)
        except BadRecord as error:
            self._log.error("ignoring a record that cannot be decoded", key=key, why=error.message)

    @staticmethod
    def _update[T](records: dict[str, T], name: str, record: T | None) -> None:
        if record is None:
            records.pop(name, None)
        else:
            records[name] = record

    def _notify(self, listeners: set[Callable[[], None]]) -> None:
        if self.synced:
            for notify in tuple(listeners):
                notify()
