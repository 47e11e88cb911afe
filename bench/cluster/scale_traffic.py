"""Measures the watch traffic of all daemons while every node replaces its group once.

A sample of the nodes runs the daemon's watcher, and their mean counts for every node. The leader's relay is added once.
`everything` is the same total if each daemon watched all nodes, pools, groups, faults and intents, as 0.1.0 did.
"""

import asyncio
from collections.abc import AsyncIterator, Callable
from typing import Any

import structlog
from msgspec.structs import replace

from bench.cluster import big_cluster, scale_hour
from bench.cluster.big_cluster import Size
from infctl.adapters.etcd import EtcdStore
from infctl.ports.store import Delete, Events, Op, Put, WatchItem
from infctl.store.codec import encode
from infctl.store.keys import Keys
from infctl.store.notifications import notify
from infctl.store.records.cluster import FaultNotice, GroupSpec
from infctl.store.records.intents import Intent, IntentStatus
from infctl_daemon.node.cluster.node_watcher import NodeWatcher
from infctl_daemon.node.cluster.relay import NotificationRelay
from infctl_daemon.node.cluster.watcher import StoreWatcher

SAMPLED_NODES = 10
QUIET_SECONDS = 1.0  # seconds without an event after which all have arrived


class CountingStore(EtcdStore):
    """Counts the events that its watches receive, and the bytes of their keys and values."""

    events = size = 0

    async def watch(self, prefix: str, **options: Any) -> AsyncIterator[WatchItem]:  # type: ignore[override]
        watch = super().watch(prefix, **options)
        try:
            async for item in watch:
                for event in item.events if isinstance(item, Events) else ():
                    self.events += 1
                    self.size += len(event.key) + len(event.value or b"")
                yield item
        finally:
            await watch.aclose()


async def run(endpoint: str, store: EtcdStore, nodes: int) -> dict[str, Any]:
    keys = Keys()
    log = structlog.get_logger()
    await scale_hour.write(store, big_cluster.everything(keys, Size(nodes, streams=0, gateways=0, events=0)), 0)
    sample, leader, unfiltered = stores = [CountingStore([endpoint]) for _ in range(3)]

    def ignore(key: str, value: bytes | None, revision: int) -> None:
        pass

    watchers: list[StoreWatcher] = [
        NodeWatcher(sample, keys, f"n{n * nodes // SAMPLED_NODES:04}", log, ignore) for n in range(SAMPLED_NODES)
    ]
    watchers.append(
        StoreWatcher(unfiltered, (keys.nodes, keys.pools, keys.groups, keys.faults, keys.intents), log, ignore)
    )
    tasks = [asyncio.create_task(NotificationRelay(leader, keys, log).run())]
    try:
        tasks += [asyncio.create_task(watcher.follow(await watcher.list())) for watcher in watchers]
        await _settle(stores)
        for counting_store in stores:
            counting_store.events = counting_store.size = 0
        for step in _replacement(keys):
            for n in range(nodes):
                await store.txn([], step(n))
            await _settle(stores)
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        await asyncio.gather(*(counting_store.close() for counting_store in stores))
    return {
        "events_per_daemon": sample.events / SAMPLED_NODES,
        "events": sample.events * nodes // SAMPLED_NODES + leader.events,
        "bytes": sample.size * nodes // SAMPLED_NODES + leader.size,
        "everything": {"events": unfiltered.events * nodes, "bytes": unfiltered.size * nodes},
    }


def _replacement(keys: Keys) -> list[Callable[[int], list[Op]]]:
    """Return the transactions, by node number, that start a second group and drain and delete the first."""

    def renamed_records(n: int) -> dict[str, Any]:
        """Return the records of the node, with its group under another name."""
        return {key.replace(f"/g{n:04}", f"/h{n:04}"): record for key, record in big_cluster.node(keys, n)}

    def create(n: int) -> list[Op]:
        spec: GroupSpec = replace(renamed_records(n)[keys.group_spec(f"h{n:04}")], name=f"h{n:04}")
        drain = Intent(intent=f"i{n:04}", kind="drain", target=f"group/g{n:04}")
        puts = [Put(keys.group_spec(spec.name), encode(spec)), Put(keys.intent(drain.intent), encode(drain))]
        return [*puts, *notify(keys, [spec.node], groups=[spec.name], intents=[drain.intent])]

    def finish(n: int) -> list[Op]:
        group = f"g{n:04}"
        launch = big_cluster.launch_of(n)
        done = IntentStatus(intent=f"i{n:04}", executor=f"node/n{n:04}", state="done")
        notice = FaultNotice(fault_id="f", group=group, launch=launch, generation=3, reason="drained", at="", at_ms=0.0)
        records = {key: record for key, record in renamed_records(n).items() if not key.endswith(("/spec", "/lease"))}
        records |= {keys.intent_status(done.intent, f"n{n:04}"): done, keys.fault(group, launch): notice}
        return [*(Put(key, encode(record)) for key, record in records.items()), Delete(keys.group_spec(group))]

    return [create, finish]


async def _settle(stores: list[CountingStore]) -> None:
    while True:
        before = [counting_store.events for counting_store in stores]
        await asyncio.sleep(QUIET_SECONDS)
        if before == [counting_store.events for counting_store in stores]:
            return
