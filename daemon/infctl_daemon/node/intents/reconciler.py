"""Ends the operations that no daemon will finish, and removes what ended operations have left. The leader runs it.

Invariants: a finished drain's hold is an operator's decision, and stays; the watch only says where to look, and each
write compares what was read afresh.
"""

import asyncio
import contextlib
import time

from infctl.domain.errors import StoreError
from infctl.domain.operations.intents import CLOSED, IntentKind, State
from infctl.domain.operations.planner.nodes import LOST_AFTER
from infctl.domain.operations.planner.timers import Memory, Timers
from infctl.ports.store import Compare, Delete, Store
from infctl.store.codec import BadRecord, decode, encode
from infctl.store.fence import BY_INFCTL
from infctl.store.intent_timer import start_deadline_ms
from infctl.store.keys import Keys
from infctl.store.records.intents import Hold, Intent, IntentStatus
from infctl.store.stamp import now_ms
from infctl_daemon.node.cluster.assignments import Assignments
from infctl_daemon.node.cluster.leases import RotatingLease
from infctl_daemon.node.intents.disruption_budget import remove_ended_permits
from infctl_daemon.node.intents.handlers import deadline_of
from infctl_daemon.node.intents.status import RETENTION_SECONDS, IntentEntry
from infctl_daemon.runtime.log import Logger

INTERVAL_SECONDS = 5.0  # well below the gap after which `Timers` start again; an idle pass is one small read


class Reconciler:
    """`assignments` is kept current by the caller."""

    def __init__(self, store: Store, keys: Keys, assignments: Assignments, log: Logger) -> None:
        self._store = store
        self._keys = keys
        self._assignments = assignments
        self._log = log
        self._lease = RotatingLease(store, ttl=RETENTION_SECONDS, rotation=RETENTION_SECONDS / 6)
        self._memory = Memory()

    async def run(self) -> None:
        while True:
            await asyncio.sleep(INTERVAL_SECONDS)
            with contextlib.suppress(StoreError):
                await self.reconcile(time.monotonic())

    async def reconcile(self, now: float) -> None:
        """Make one pass. Raises StoreError."""
        timers = Timers(self._memory, now)
        for intent in list(self._assignments.intents.values()):
            with contextlib.suppress(BadRecord):
                await self._check_intent(intent, timers)
        self._memory = timers.memory()
        for group in self._assignments.list_draining():
            with contextlib.suppress(BadRecord):
                await self._check_hold(group)
        await remove_ended_permits(self._store, self._keys)

    async def _check_intent(self, intent: Intent, timers: Timers) -> None:
        nodes = self._assignments.executors(intent.intent)
        for node in nodes:
            why = f"the daemon of node/{node} did not return in time"
            await self._expire_without(self._keys.node_lease(node), intent, node, why, timers)
        kind, _, group = intent.target.partition("/")
        if kind == "group" and not nodes and self._assignments.is_open(intent.intent, BY_INFCTL):
            for node in await self._read_states(intent.intent) or (BY_INFCTL,):
                await self._expire_without(self._keys.group_spec(group), intent, node, "the group was deleted", timers)

    async def _expire_without(self, needed_key: str, intent: Intent, node: str, why: str, timers: Timers) -> None:
        """Close the node's share of the intent if it cannot run without this key, and its time is up."""
        if await self._store.get(needed_key) is not None:
            return
        absent_seconds = timers.age(intent.intent, node)
        entry = IntentEntry(self._store, self._keys, node, intent, encode(intent), self._lease)
        if absent_seconds < LOST_AFTER or not await entry.refresh(""):
            return
        if entry.status is None:
            is_overdue = now_ms() > await start_deadline_ms(self._store, intent)
        else:
            # The deadline in the status is on another host's clock. A drill stays open for its daemon to revert it.
            is_overdue = absent_seconds >= deadline_of(intent) and intent.kind != IntentKind.DRILL
        expired = entry.next_status(State.EXPIRED, outcome="expired", message=why)
        if is_overdue and await entry.write(expired, compares=[Compare.absent(needed_key)], close=True):
            self._log.warning("intent expired", intent=intent.intent, kind=intent.kind, target=intent.target, why=why)

    async def _check_hold(self, group: str) -> None:
        """Lift the hold of a drain that has ended unfinished."""
        key = self._keys.group_hold(group)
        if (kv := await self._store.get(key)) is None:
            return
        hold = decode(Hold, kv.value)
        # a hold is written together with a running status, and rewritten or deleted together with the final one
        if hold.state != "draining" or not CLOSED.issuperset((await self._read_states(hold.intent)).values()):
            return
        if (await self._store.txn([Compare.unchanged(key, kv.mod_revision)], [Delete(key)])).succeeded:
            self._log.warning("hold lifted", group=group, intent=hold.intent, why="its drain has ended unfinished")

    async def _read_states(self, intent: str) -> dict[str, str]:
        """Return the state of each executor that has started the intent."""
        listing = await self._store.range(self._keys.intent_statuses(intent))
        return {self._keys.parts(kv.key)[-1]: decode(IntentStatus, kv.value).state for kv in listing.kvs}
