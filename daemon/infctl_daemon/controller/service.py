"""Runs the controller in a node daemon: stands for election, and drives the pools while it leads.

Invariants: no error leaves `run`; without templates the controller costs one lease and two watches; after an outage
or a gap in a watch, everything starts again from a new listing (R5). The planner is imported at start-up, because an
upgrade may have replaced its files by the time this daemon leads.
"""

import asyncio
from collections.abc import Callable, Coroutine, Iterator

from infctl.domain.errors import StoreError
from infctl.ports.store import Events, KeyValue, Relist, Store, WatchEvent
from infctl.store.codec import BadRecord, decode
from infctl.store.keys import Keys
from infctl.store.records.cluster import GroupSpec, PoolSpec
from infctl.store.records.controller import PoolStatus
from infctl_daemon.controller import metrics
from infctl_daemon.controller.driver import Driver
from infctl_daemon.controller.election import Deposed, Gap, Leadership, elected, first_of, watching
from infctl_daemon.runtime.log import Logger, error_fields
from infctl_daemon.runtime.metrics import Family, Metric, MetricStore, Rows

RETRY_SECONDS = 0.5
ERROR_BACKOFF_SECONDS = 10.0  # so that another daemon, perhaps of another version, takes the lead


class Controller:
    """Stands for election only while `registered` is set, which proves that no other daemon has this node's name.

    `leader_task` is other work for one daemon of the cluster. It runs while this one leads, even during a pause.
    """

    def __init__(
        self,
        store: Store,
        keys: Keys,
        node: str,
        ttl: float,
        log: Logger,
        leader_task: Callable[[], Coroutine[None, None, None]],
    ) -> None:
        self._store = store
        self._keys = keys
        self._node = node
        self._ttl = ttl
        self._log = log
        self._leader_task = leader_task
        self._is_leader = False
        self._counters = MetricStore()
        self._gauges: dict[Metric, Rows] = {}
        self._last_problem = ""
        self.registered = asyncio.Event()

    async def run(self) -> None:
        """Run until cancelled, which releases the lead."""
        while True:
            await self.registered.wait()
            pause = RETRY_SECONDS
            try:
                async with elected(self._store, self._keys, self._node, self._ttl) as leadership:
                    await self._lead(leadership)
            except Deposed:
                pass
            except StoreError as error:
                self._log.debug("the controller's election is delayed", **error_fields(error))
            except Exception:
                self._log.exception("the controller failed; running groups are not affected")
                self._counters.count(metrics.ERRORS)
                pause = ERROR_BACKOFF_SECONDS
            await asyncio.sleep(pause)

    def metrics(self) -> Iterator[Family]:
        gauges: dict[Metric, Rows] = {metrics.LEADER: {(): int(self._is_leader)}, **self._gauges}
        for metric in metrics.CONTROLLER_METRICS:
            yield metric, gauges[metric] if metric in gauges else self._counters.rows(metric)

    async def _lead(self, leadership: Leadership) -> None:
        self._log.info("this daemon runs the controller")
        self._is_leader = True
        try:
            await first_of(leadership.until_deposed(), self._keep_driving(leadership), self._leader_task())
        finally:
            self._is_leader = False
            self._log.info("this daemon no longer runs the controller")

    async def _keep_driving(self, leadership: Leadership) -> None:
        while True:
            await self._drive(leadership)
            await asyncio.sleep(RETRY_SECONDS)

    async def _drive(self, leadership: Leadership) -> None:
        """Wait for work, and do it until there is none or the view of the store breaks."""
        try:
            await leadership.settle()
            revision = await self._wait_for_work()
            driver = Driver(self._store, self._keys, leadership, self._log, self._counters, self._gauges)
            await driver.run(revision)
        except Gap:
            pass
        except StoreError as error:
            if error.reason != self._last_problem:
                self._last_problem = error.reason
                self._log.warning("the controller waits for etcd", **error_fields(error))
        finally:
            self._gauges.clear()

    async def _wait_for_work(self) -> int:
        """Wait until a pool has a template or something is left of one that had; return a revision of that time."""
        store = self._store
        keys = self._keys
        pools = await store.range(keys.pools)
        self._last_problem = ""
        if any(map(self._is_work, pools.kvs)) or any(map(self._is_work, (await store.range(keys.groups)).kvs)):
            return pools.revision
        async with watching(store, keys.pools, pools.revision) as updates:
            async for update in updates:
                if isinstance(update, Relist):
                    break
                if isinstance(update, Events) and any(self._is_work(event) for event in update.events):
                    return update.revision
        raise Gap

    def _is_work(self, kv: KeyValue | WatchEvent) -> bool:
        if kv.value is None:
            return False
        try:
            match self._keys.parts(kv.key):
                case ("pools", _, "spec"):
                    return bool(decode(PoolSpec, kv.value).roles)
                case ("pools", _, "status"):
                    return bool(decode(PoolStatus, kv.value).pool)
                case ("groups", _, "spec"):
                    return bool(decode(GroupSpec, kv.value).template_hash)
        except BadRecord:
            pass
        return False
