"""Watches only the keys that concern one node, so that a daemon's traffic does not grow with the cluster.

These are its own keys, the policy, the wanted models, its open intents, and its groups with their faults, suspicions,
pools and hosts. Invariants:
* groups and intents are found by notifications, and by a full list at the start and after a gap;
* a group's pool, hosts and hold are delivered before its specification;
* a group stays watched while anything of it runs here, and until a fresh read shows that it no longer concerns this
  node. Its keys are then delivered as deleted.
"""

import asyncio
import contextlib
from collections.abc import Callable, Collection, Sequence
from functools import partial

from infctl.domain.errors import StoreError
from infctl.ports.store import Store
from infctl.store.codec import BadRecord, decode
from infctl.store.keys import Keys
from infctl.store.notifications import Notification
from infctl_daemon.node.cluster.assignments import Assignments, spec_in
from infctl_daemon.node.cluster.watcher import Change, Listing, OnChange, StoreWatcher
from infctl_daemon.runtime.log import Logger

PRUNE_INTERVAL = 5.0
_DELIVERY_ORDER = ("nodes", "pools", "groups", "faults", "suspicions", "intents", "policy")


class NodeWatcher(StoreWatcher):
    """`running` returns the groups that have a launch on this node. `groups` maps each watched one to its prefixes."""

    def __init__(
        self,
        store: Store,
        keys: Keys,
        node: str,
        log: Logger,
        on_change: OnChange,
        running: Callable[[], set[str]] = set,
    ) -> None:
        super().__init__(store, (keys.node(node), keys.policy, keys.wanted_models), log, on_change)
        self._keys = keys
        self._node = node
        self._running = running
        self._watched_assignments = Assignments()
        self._intents: set[str] = set()
        self._lock = asyncio.Lock()  # a notification must not be dismissed for a group that is about to be pruned
        self._tasks: asyncio.TaskGroup | None = None
        self._watches: dict[str, asyncio.Task[None]] = {}
        self.groups: dict[str, set[str]] = {}

    async def list(self) -> int:
        return await self._add_watches(search=True)

    async def follow(self, revision: int) -> None:
        async with asyncio.TaskGroup() as self._tasks:
            self._watch(revision)
            while True:
                await asyncio.sleep(PRUNE_INTERVAL)
                with contextlib.suppress(StoreError):
                    await self._prune()

    def _watch(self, revision: int) -> None:
        """Watch the prefixes that were just listed at `revision`."""
        if self._tasks is not None:
            for prefix in self._present.keys() - self._watches.keys():
                watch = self._follow(prefix, revision + 1)
                self._watches[prefix] = self._tasks.create_task(watch, name=f"watch {prefix}")

    async def _deliver(self, prefix: str, changes: Sequence[Change], *, gap: bool) -> None:
        groups = set[str]()
        intents = set[str]()
        search = gap and prefix == self._keys.node(self._node)
        for key, value, revision in changes:
            parts = self._keys.parts(key)
            if needed := self._needed_prefixes(key, value):
                self.groups[parts[1]] |= needed
                if not needed <= self._present.keys():
                    await self._add_watches()
            self._notify(prefix, key, value, revision)
            if key == self._keys.node_notification(self._node) and value is not None:
                try:
                    notification = decode(Notification, value)
                except BadRecord:
                    search = True
                else:
                    groups.update(notification.groups)
                    intents.update(notification.intents)
        if groups or intents or search:
            await self._add_watches(groups, intents, search=search)

    def _notify(self, prefix: str, key: str, value: bytes | None, revision: int) -> None:
        if not prefix.endswith("/") and key != prefix and not key.startswith(f"{prefix}/"):
            return  # another intent, whose name begins with this one's
        self._watched_assignments.changed(self._keys.parts(key), value)
        super()._notify(prefix, key, value, revision)

    def _needed_prefixes(self, key: str, value: bytes | None) -> set[str]:
        """Return the prefixes that must be known before acting on a specification or plan."""
        if (spec := spec_in(self._keys.parts(key), value)) is None:
            return set()
        if spec.node != self._node:
            # a member pulls the image of the pool's next revision
            pools = [self._keys.pool_spec(spec.pool)] if spec.template_hash else []
            return {self._keys.node(spec.node), *pools}
        return {self._keys.pool_spec(spec.pool), *(self._keys.node(host.node) for host in spec.placement)}

    def _wanted_prefixes(self, groups: dict[str, set[str]], intents: set[str]) -> set[str]:
        return {*self._prefixes, *map(self._keys.intent, intents)}.union(*groups.values())

    async def _add_watches(
        self, groups: Collection[str] = (), intents: Collection[str] = (), *, search: bool = False
    ) -> int:
        """Start watching these and whatever else is missing; `search` looks for more. Return the list's revision."""
        async with self._lock:
            listing, new_groups, open_intents = await self.read_with_retries(
                partial(self._list_unwatched, set(groups), set(intents), search)
            )
            self.groups.update(new_groups)
            self._intents |= open_intents
            new_prefixes = self._wanted_prefixes(self.groups, self._intents) - self._present.keys()
            for prefix in sorted(new_prefixes & listing.kvs.keys(), key=self._delivery_order):
                self._notify_listed(prefix, listing)
            self._watch(listing.revision)
            return listing.revision

    async def _list_unwatched(
        self, groups: set[str], intents: set[str], search: bool
    ) -> tuple[Listing, dict[str, set[str]], set[str]]:
        """List what is not watched yet; return it with the new groups and intents. Raises StoreError."""
        keys = self._keys
        listing = Listing(self._store)
        if search:
            everything = await self._read_assignments(listing, [keys.groups, keys.intents])
            groups = (
                groups | self._running() | {name for name in everything.groups if everything.concerns(name, self._node)}
            )
            intents = intents | {name for name in everything.intents if self._node in everything.executors(name)}
        new_groups: dict[str, set[str]] = {}
        for group in groups - self.groups.keys():
            new_groups[group] = {keys.group(group), keys.group_faults(group), keys.group_suspicions(group)}
            for kv in await listing.read(keys.group(group)):
                new_groups[group] |= self._needed_prefixes(kv.key, kv.value)
        intent_assignments = await self._read_assignments(
            listing, [keys.intent(name) for name in intents - self._intents]
        )
        intents = {name for name in intents if intent_assignments.is_open(name, self._node)}
        for prefix in self._wanted_prefixes(self.groups | new_groups, intents) - self._present.keys():
            await listing.read(prefix)
        return listing, new_groups, intents

    async def _read_assignments(self, listing: Listing, prefixes: Sequence[str]) -> Assignments:
        assignments = Assignments()
        for prefix in prefixes:
            for kv in await listing.read(prefix):
                assignments.changed(self._keys.parts(kv.key), kv.value)
        return assignments

    def _unused_groups(self) -> set[str]:
        unused = {group for group in self.groups if not self._watched_assignments.concerns(group, self._node)}
        return unused - self._running() if unused else unused

    async def _prune(self) -> None:
        """Stop watching what no longer concerns this node. Raises StoreError."""
        async with self._lock:
            unused = self._unused_groups()
            latest = await self._read_assignments(Listing(self._store), [self._keys.group(group) for group in unused])
            for group in unused & self._unused_groups():
                if not latest.concerns(group, self._node):
                    del self.groups[group]
            self._intents = {name for name in self._intents if self._watched_assignments.is_open(name, self._node)}
            for prefix in sorted(
                self._present.keys() - self._wanted_prefixes(self.groups, self._intents), key=self._delivery_order
            ):
                self._watches.pop(prefix).cancel()
                for key in sorted(self._present[prefix]):
                    self._notify(prefix, key, None, 0)
                del self._present[prefix]
                self._interrupted.discard(prefix)

    def _delivery_order(self, prefix: str) -> tuple[int, str]:
        return _DELIVERY_ORDER.index(self._keys.parts(prefix)[0]), prefix
