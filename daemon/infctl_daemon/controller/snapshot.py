"""Reads everything that the controller plans from, at one revision.

Invariants: a snapshot is listed after the previous write, so it includes that write; watches only say when to read
again and save transferring values; an unreadable record is named in `unreadable`, never taken for absent.
"""

import asyncio
import contextlib
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field

from infctl.domain.group.state import Phase
from infctl.domain.operations.intents import CLOSED
from infctl.ports.store import Compare, Events, Interrupted, KeyValue, Relist, Store
from infctl.store.codec import BadRecord, decode
from infctl.store.fence import FenceTarget
from infctl.store.keys import Keys
from infctl.store.record_table import match_key
from infctl.store.records.cluster import (
    EndpointRecord,
    Generation,
    GroupSpec,
    GroupStatus,
    LaunchRecord,
    ModelCommit,
    NodeLease,
    NodeSpec,
    NodeStatus,
    PoolSpec,
    RankPart,
)
from infctl.store.records.controller import PoolStatus, RolloutControl
from infctl.store.records.gateways import GatewayRecord
from infctl.store.records.intents import Hold, Intent, IntentStatus
from infctl_daemon.controller.election import Gap, first_of, watching


@dataclass(slots=True)
class Snapshot:
    """Records by name. `kvs` has every listed key, readable or not."""

    keys: Keys
    kvs: Mapping[str, KeyValue]
    unreadable: set[str] = field(default_factory=set)
    node_specs: dict[str, NodeSpec] = field(default_factory=dict)
    node_status: dict[str, NodeStatus] = field(default_factory=dict)
    node_leases: dict[str, NodeLease] = field(default_factory=dict)
    pools: dict[str, PoolSpec] = field(default_factory=dict)
    pool_status: dict[str, PoolStatus] = field(default_factory=dict)
    commits: dict[tuple[str, str], ModelCommit] = field(default_factory=dict)
    controls: dict[str, RolloutControl] = field(default_factory=dict)
    groups: dict[str, GroupSpec] = field(default_factory=dict)
    group_status: dict[str, GroupStatus] = field(default_factory=dict)
    generations: dict[str, Generation] = field(default_factory=dict)
    holds: dict[str, Hold] = field(default_factory=dict)
    launches: dict[str, LaunchRecord] = field(default_factory=dict)
    ranks: dict[str, RankPart] = field(default_factory=dict)  # by key
    endpoints: dict[str, EndpointRecord] = field(default_factory=dict)
    gateways: dict[str, GatewayRecord] = field(default_factory=dict)
    intents: dict[str, Intent] = field(default_factory=dict)
    intent_status: dict[str, dict[str, IntentStatus]] = field(default_factory=dict)

    @staticmethod
    def of(keys: Keys, kvs: Iterable[KeyValue]) -> Snapshot:
        """Decode the listed keys. This is slow for a large cluster: call it in a thread."""
        snapshot = Snapshot(keys, {kv.key: kv for kv in kvs})
        for key, kv in snapshot.kvs.items():
            try:
                snapshot._add_record(key, kv.value)
            except BadRecord:
                snapshot.unreadable.add(key)
        return snapshot

    def _add_record(self, key: str, value: bytes) -> None:
        match match_key(self.keys.parts(key)):
            case ("rollouts", _, (pool,)):
                self.controls[pool] = decode(RolloutControl, value)
            case ("commits", _, (pool, name)):
                self.commits[pool, name] = decode(ModelCommit, value)
            case ("parts", _, _):
                self.ranks[key] = decode(RankPart, value)
            case ("intent_status", _, (intent, executor)):
                statuses = self.intent_status.setdefault(intent, {})
                statuses[executor] = decode(IntentStatus, value)
            case (field_name, record_type, (name,)) if hasattr(self, field_name):
                getattr(self, field_name)[name] = decode(record_type, value)

    @property
    def paused(self) -> bool:
        return self.keys.controller_pause in self.kvs

    def is_alive(self, node: str) -> bool:
        return self.keys.node_lease(node) in self.kvs

    def has_processes(self, group: str) -> bool:
        """Check whether a live daemon reports a launch of the group that is not over."""
        status = self.group_status.get(group)
        is_busy = status is not None and (status.processes > 0 or status.phase not in (Phase.IDLE, Phase.FAILED))
        return status is not None and is_busy and self.is_alive(status.node)

    def fence_target(self, group: str) -> FenceTarget | None:
        """Return the group's registered launch, unless that has ended."""
        generation = self.generations.get(group)
        launch = self.launches.get(generation.launch) if generation else None
        if generation is None or launch is None or launch.ended_at:
            return None
        revisions = map(
            self.revision_of, (self.keys.group_generation(group), self.keys.group_launch(group, launch.launch))
        )
        return FenceTarget(group, self.groups[group], generation, launch, *revisions)

    def open_intents(self) -> Iterator[Intent]:
        for name, intent in self.intents.items():
            closed = {
                executor for executor, status in self.intent_status.get(name, {}).items() if status.state in CLOSED
            }
            if not (closed and closed.issuperset(intent.executors)):
                yield intent

    def revision_of(self, key: str) -> int:
        """Return the key's mod revision; 0 if it is absent."""
        return self.kvs[key].mod_revision if key in self.kvs else 0

    def unchanged(self, *keys: str) -> list[Compare]:
        """Require that these keys are still as in this snapshot."""
        return [Compare.unchanged(key, self.revision_of(key)) for key in keys]


class ClusterReader:
    """Lists the cluster at one revision. `changed` is set when `follow` has seen a change since the last `read`."""

    def __init__(self, store: Store, keys: Keys) -> None:
        self._store = store
        self._keys = keys
        prefixes = (keys.nodes, keys.pools, keys.groups, keys.endpoints, keys.intents)
        self._known: dict[str, dict[str, KeyValue]] = {prefix: {} for prefix in prefixes}
        self.changed = asyncio.Event()

    async def read(self, *, gateways: bool) -> list[KeyValue]:
        """List all keys, and the gateways' only on request. Raises StoreError."""
        self.changed.clear()
        revision = 0
        all_kvs = list[KeyValue]()
        for prefix, known in self._known.items():
            listing = await self._store.range(prefix, revision=revision, keys_only=True)
            revision = revision or listing.revision
            kvs = [known.get(kv.key, kv) for kv in listing.kvs]
            if any(kv.key not in known or known[kv.key].mod_revision != kv.mod_revision for kv in listing.kvs):
                kvs = list((await self._store.range(prefix, revision=revision)).kvs)
            self._known[prefix] = {kv.key: kv for kv in kvs}
            all_kvs += kvs
        if gateways:
            all_kvs += (await self._store.range(self._keys.gateways, revision=revision)).kvs
        return all_kvs

    async def follow(self, revision: int) -> None:
        """Watch for changes after `revision`. Raises Gap."""
        await first_of(*(self._follow(prefix, revision) for prefix in self._known))

    async def follow_demand(self) -> None:
        """Also set `changed` when a sleeping model is wanted or a busy one falls idle. Raises Gap or StoreError."""
        revision = (await self._store.range(self._keys.gateways, keys_only=True)).revision
        demands: dict[str, object] = {}
        async with watching(self._store, self._keys.gateways, revision) as items:
            async for item in items:
                for event in item.events if isinstance(item, Events) else ():
                    before = demands.pop(event.key, None)
                    with contextlib.suppress(BadRecord):
                        if event.value and (uses := decode(GatewayRecord, event.value).model_use):
                            demands[event.key] = [
                                (name, use.waiting > 0, use.running > 0) for name, use in uses.items()
                            ]
                    if demands.get(event.key) != before:
                        self.changed.set()
        raise Gap

    async def _follow(self, prefix: str, revision: int) -> None:
        async with watching(self._store, prefix, revision) as items:
            async for item in items:
                if isinstance(item, Interrupted | Relist):
                    break
                if isinstance(item, Events):
                    for event in item.events:
                        if event.value is not None:
                            self._known[prefix][event.key] = KeyValue(
                                event.key, event.value, event.create_revision, event.mod_revision, 0
                            )
                    self.changed.set()
        raise Gap
