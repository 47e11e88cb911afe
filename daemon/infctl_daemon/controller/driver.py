"""The leader's loop: read a snapshot, plan, write, wait.

Invariants: every plan is made from a whole snapshot, in a thread; its memory does not outlive a gap or a pause; between
plans the loop rests for longer than it planned, so that it never takes over the daemon.
"""

import asyncio
import contextlib
import time
from dataclasses import dataclass

from infctl.domain.operations.planner.actions import Action, Drain
from infctl.domain.operations.planner.plan import Plan, plan
from infctl.domain.operations.planner.timers import Memory
from infctl.ports.store import Store
from infctl.store.keys import Keys
from infctl.store.records.controller import PoolStatus
from infctl.store.stamp import now_text
from infctl_daemon.controller import metrics
from infctl_daemon.controller.election import Leadership, first_of
from infctl_daemon.controller.inputs import cluster_of, needs_load
from infctl_daemon.controller.snapshot import ClusterReader, Snapshot
from infctl_daemon.controller.status import build_statuses, describe_changes
from infctl_daemon.controller.weights import have_all_reported, list_wanted
from infctl_daemon.controller.writes import Writes, build_event
from infctl_daemon.runtime.log import Logger
from infctl_daemon.runtime.metrics import Metric, MetricStore, Rows

REST_SECONDS = (0.1, 5.0)  # least and most seconds between plans while the cluster changes
IDLE_PLAN_SECONDS = 1.0  # further seconds until the next plan if nothing changes
MAX_WRITE_SECONDS = 2.0  # seconds after which the remaining actions are left to the next plan
DRAIN_RETRY_SECONDS = 5.0  # a daemon may refuse a drain at once
REPORT_SECONDS = 2.0  # for all nodes to look for a new path, or the first to find it would get every replica


@dataclass(frozen=True, slots=True)
class _Decision:
    plan: Plan
    statuses: dict[str, PoolStatus]
    unreadable_pools: frozenset[str]


class Driver:
    """`gauges` receives the rows of the metrics `GROUPS` and `ROLLOUT`."""

    def __init__(
        self,
        store: Store,
        keys: Keys,
        leadership: Leadership,
        log: Logger,
        counters: MetricStore,
        gauges: dict[Metric, Rows],
    ) -> None:
        self._store = store
        self._keys = keys
        self._leadership = leadership
        self._log = log
        self._counters = counters
        self._gauges = gauges
        self._reader = ClusterReader(store, keys)
        self._memory = Memory()
        self._with_load = True
        self._drained_at: dict[str, float] = {}  # by group and its creation time
        self._unreadable: set[str] = set()
        self._pools: set[str] = set()  # that may need cleaning up
        self._has_sleeping_pools = asyncio.Event()
        self._reports_due_at: float | None = None

    async def run(self, revision: int) -> None:
        """Drive the pools until none has templates or replicas. Raises Gap, Deposed or StoreError."""
        await first_of(self._reader.follow(revision), self._follow_demand(), self._loop())

    async def _follow_demand(self) -> None:
        await self._has_sleeping_pools.wait()
        await self._reader.follow_demand()

    async def _awaits_reports(self, snapshot: Snapshot) -> bool:
        """Tell the nodes which models are wanted, and return whether the next plan should wait for their answers."""
        wanted = await asyncio.to_thread(list_wanted, snapshot)
        has_changed = await Writes(self._store, self._leadership, snapshot, self._log).wanted_models(wanted)
        if have_all_reported(snapshot, wanted):
            self._reports_due_at = None
            return False
        if has_changed or self._reports_due_at is None:
            self._reports_due_at = time.monotonic() + REPORT_SECONDS
        return time.monotonic() < self._reports_due_at

    async def _loop(self) -> None:
        while True:
            began = time.monotonic()
            snapshot = await self._read()
            if any(pool.may_sleep for pool in snapshot.pools.values()):
                self._has_sleeping_pools.set()
            if snapshot.paused:
                self._memory = Memory()
                plan_seconds = time.monotonic() - began
            elif await self._awaits_reports(snapshot):
                plan_seconds = time.monotonic() - began
            else:
                decision = await asyncio.to_thread(self._decide, snapshot)
                plan_seconds = time.monotonic() - began
                self._counters.add(metrics.PLANS, plan_seconds)
                await self._apply(snapshot, decision)
                has_work = self._pools or self._keys.wanted_models in snapshot.kvs
                if not has_work and not any(pool.roles for pool in snapshot.pools.values()):
                    return
            min_rest, max_rest = REST_SECONDS
            await asyncio.sleep(min(max(min_rest, 3 * plan_seconds), max_rest))
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(IDLE_PLAN_SECONDS):
                    await self._reader.changed.wait()

    async def _read(self) -> Snapshot:
        while True:
            had_load = self._with_load
            kvs = await self._reader.read(gateways=had_load)
            snapshot = await asyncio.to_thread(Snapshot.of, self._keys, kvs)
            self._with_load = needs_load(snapshot)
            if had_load or not self._with_load:
                return snapshot

    def _decide(self, snapshot: Snapshot) -> _Decision:
        cluster = cluster_of(snapshot)
        planned = plan(cluster, self._memory, time.monotonic(), now_text())
        return _Decision(planned, build_statuses(snapshot, cluster, planned), frozenset(cluster.unreadable_pools))

    async def _apply(self, snapshot: Snapshot, decision: _Decision) -> None:
        writes = Writes(self._store, self._leadership, snapshot, self._log)
        planned = decision.plan
        self._memory = planned.memory
        deadline = time.monotonic() + MAX_WRITE_SECONDS
        for action in planned.actions:
            if time.monotonic() > deadline:
                break
            await self._apply_action(snapshot, writes, action)
        for name, status in decision.statuses.items():
            stored_status = snapshot.pool_status.get(name)
            has_changed = name in snapshot.pools and status != stored_status
            if has_changed and await writes.status(status, list(describe_changes(stored_status, status))):
                self._counters.count(metrics.WRITES, "status")
        self._gauges[metrics.ROLLOUT] = {(name, status.state): 1 for name, status in decision.statuses.items()}
        self._gauges[metrics.GROUPS] = {
            (name, role, state): getattr(role_status, state)
            for name, status in decision.statuses.items()
            for role, role_status in status.roles.items()
            for state in ("desired", "ready", "updated", "unplaced")
        }
        await self._clean_up(snapshot, writes, decision)
        await self._announce(snapshot, writes, planned.blocked)

    async def _apply_action(self, snapshot: Snapshot, writes: Writes, action: Action) -> None:
        now = time.monotonic()
        drain_key = ""
        if isinstance(action, Drain):
            self._drained_at = {group: at for group, at in self._drained_at.items() if now - at < DRAIN_RETRY_SECONDS}
            drain_key = f"{action.group} {snapshot.groups[action.group].created_at}"
            if drain_key in self._drained_at:
                return
        if await writes.apply(action):
            self._counters.count(metrics.WRITES, type(action).__name__.lower())
            if drain_key:
                self._drained_at[drain_key] = now

    async def _clean_up(self, snapshot: Snapshot, writes: Writes, decision: _Decision) -> None:
        """Delete what is left of pools that have neither templates nor replicas any more."""
        needed = {group.pool for group in snapshot.groups.values() if group.template_hash} | decision.statuses.keys()
        self._pools |= needed | snapshot.pool_status.keys()
        for pool in self._pools - needed - decision.unreadable_pools:
            if await writes.forget(pool):
                self._pools.discard(pool)

    async def _announce(self, snapshot: Snapshot, writes: Writes, blocked: str) -> None:
        if await self._leadership.report(blocked) and blocked:
            await writes.announce(build_event("controller.blocked", "controller", blocked))
        if newly_unreadable := sorted(snapshot.unreadable - self._unreadable):
            names = ", ".join(newly_unreadable[:5])
            message = f"cannot read {names}; pools that depend on such a record are left as they are"
            await writes.announce(build_event("controller.unreadable", "controller", message))
        self._unreadable = snapshot.unreadable
