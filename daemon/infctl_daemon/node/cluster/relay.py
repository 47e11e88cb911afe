"""Notifies nodes of their groups and intents on behalf of writers that do not, such as etcdctl.

One daemon of the cluster runs this. It starts by notifying every node, which covers the time in which none did.
"""

import asyncio
from collections import defaultdict

from infctl.domain.errors import StoreError
from infctl.ports.store import Store
from infctl.store.keys import Keys
from infctl.store.notifications import MAX_NODES, notify
from infctl_daemon.node.cluster.assignments import Assignments
from infctl_daemon.node.cluster.watcher import RETRY_SECONDS, StoreWatcher
from infctl_daemon.runtime.log import Logger


class NotificationRelay:
    """Runs until cancelled. Two relays at once do no harm."""

    def __init__(self, store: Store, keys: Keys, log: Logger) -> None:
        self._store = store
        self._keys = keys
        self._log = log
        self.assignments = Assignments()
        self._groups: set[str] = set()
        self._intents: set[str] = set()
        self._has_work = asyncio.Event()

    async def run(self) -> None:
        watcher = StoreWatcher(self._store, (self._keys.groups, self._keys.intents), self._log, self._on_change)
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(watcher.follow(await watcher.list()))
            while True:
                await self._has_work.wait()
                self._has_work.clear()
                groups = self._groups
                intents = self._intents
                self._groups = set()
                self._intents = set()
                try:
                    await self._notify(groups, intents)
                except StoreError:
                    self._groups |= groups
                    self._intents |= intents
                    self._has_work.set()
                    await asyncio.sleep(RETRY_SECONDS)

    def _on_change(self, key: str, value: bytes | None, revision: int) -> None:
        parts = self._keys.parts(key)
        self.assignments.changed(parts, value)
        match parts:
            case ("groups", group, "spec" | "hold") | ("groups", group, "launches", _, "plan") if value is not None:
                self._groups.add(group)
                self._has_work.set()
            case ("intents", name) if name in self.assignments.intents:
                self._intents.add(name)
                self._has_work.set()

    async def _notify(self, groups: set[str], intents: set[str]) -> None:
        """Raises StoreError."""
        assignments = self.assignments
        targets = {f"group/{group}" for group in groups}  # an open intent passes to a group's new owner
        groups_of = defaultdict[str, set[str]](set)
        intents_of = defaultdict[str, set[str]](set)
        for group in groups:
            for node in assignments.hosts(group):
                groups_of[node].add(group)
        for name in intents | {name for name, intent in assignments.intents.items() if intent.target in targets}:
            for node in assignments.executors(name):
                intents_of[node].add(name)
        nodes = groups_of.keys() | intents_of.keys()
        puts = [
            put
            for node in nodes
            for put in notify(self._keys, [node], groups=groups_of[node], intents=intents_of[node])
        ]
        for first in range(0, len(puts), MAX_NODES):
            await self._store.txn([], puts[first : first + MAX_NODES])
