"""Intents shared by several daemons: each does its share, and the records stay until the last has finished."""

import asyncio
from types import SimpleNamespace
from typing import Any

import structlog

from infctl.client.ops.intents import WrittenIntent, follow
from infctl.domain.operations.intents import IntentKind
from infctl.ports.store import Delete, TxnResult
from infctl.store.codec import decode, encode
from infctl.store.keys import Keys
from infctl.store.records.cluster import GroupSpec, Host, NodeSpec
from infctl.store.records.intents import Hold, Intent, IntentStatus
from infctl.store.stamp import now_ms
from infctl_daemon.node.cluster.leases import RotatingLease
from infctl_daemon.node.cluster.snapshot import ClusterSnapshot
from infctl_daemon.node.intents.runner import IntentRunner
from infctl_daemon.node.intents.status import IntentEntry
from tests.support.store.memory_store import MemoryStore

K = Keys()


def intent(name: str = "i1", kind: IntentKind = IntentKind.DRAIN, **fields: Any) -> Intent:
    base = {"target": "node/n2", "executors": ["n2", "n1"], "actor": "amy", "not_after_ms": now_ms() + 60_000.0}
    return Intent(intent=name, kind=str(kind), **{**base, **fields})


class Interleaving(MemoryStore):
    """Whoever writes at the same time gets a turn between a look and the write that stands on it."""

    async def txn(self, *args: Any, **kwargs: Any) -> TxnResult:
        await asyncio.sleep(0)
        return await super().txn(*args, **kwargs)


async def load_entry(store: MemoryStore, node: str, drain: Intent) -> IntentEntry:
    kv = await store.get(K.intent(drain.intent))
    assert kv is not None
    entry = IntentEntry(store, K, node, drain, kv.value, RotatingLease(store, ttl=60.0, rotation=10.0))
    assert await entry.refresh("")
    return entry


async def leases(store: MemoryStore) -> set[int]:
    kvs = (await store.range(K.intents)).kvs
    assert len(kvs) == 3
    return {kv.lease for kv in kvs}


async def test_records_stay_until_last_executor_closes() -> None:
    store = MemoryStore()
    drain = intent()
    await store.put(K.intent("i1"), encode(drain))
    first = await load_entry(store, "n2", drain)
    second = await load_entry(store, "n1", drain)
    assert await second.write(second.next_status("running"))
    await first.close(first.next_status("done", outcome="cordoned"))
    assert await leases(store) == {0}
    assert await second.write(second.next_status("running", message="on"), []), (
        "the other's last word is not in the way"
    )
    await second.close(second.next_status("done", outcome="drained"))
    assert 0 not in await leases(store)
    assert len(await leases(store)) == 1


async def test_concurrent_closes_attach_lease() -> None:
    store = Interleaving()
    drain = intent()
    await store.put(K.intent("i1"), encode(drain))
    entries = [await load_entry(store, node, drain) for node in ("n1", "n2")]
    await asyncio.gather(*(e.close(e.next_status("done", outcome="drained")) for e in entries))
    assert 0 not in await leases(store)


async def test_deleted_intent_is_not_rewritten() -> None:
    store = MemoryStore()
    drain = intent()
    await store.put(K.intent("i1"), encode(drain))
    entry = await load_entry(store, "n1", drain)
    await store.txn([], [Delete(K.intents, prefix=True)])
    async with asyncio.timeout(5):
        await entry.close(entry.next_status("done"))
    assert not (await store.range(K.intents)).kvs


class Daemon:
    """The intents of one node, told of everything that is in the store, with no group that runs."""

    def __init__(self, store: MemoryStore, node: str, groups: dict[str, GroupSpec] | None = None) -> None:
        self.cluster = ClusterSnapshot(owners={name: spec.node for name, spec in (groups or {}).items()})
        self.cluster.specs = {name: (spec, 1) for name, spec in (groups or {}).items() if spec.node == node}
        events = SimpleNamespace(emit=lambda *args, **fields: None)
        log = structlog.get_logger()
        context: Any = SimpleNamespace(node=node, store=store, keys=K, cluster=self.cluster, log=log, events=events)
        self.intents = IntentRunner(context, lambda group: None, lambda group: None)
        self._store = store

    async def carry_out(self) -> None:
        for kv in (await self._store.range(K.groups)).kvs:
            if kv.key.endswith("/hold"):
                hold = decode(Hold, kv.value)
                self.cluster.holds[hold.group] = hold
        for kv in (await self._store.range(K.intents)).kvs:
            self.intents.changed(K.parts(kv.key)[1:], kv.value)
        self.intents.begin()
        while tasks := [task for task in self.intents._tasks.values() if not task.done()]:
            await asyncio.wait(tasks)
        await self.intents.close()


async def read_status(store: MemoryStore, node: str, name: str = "i1") -> IntentStatus | None:
    kv = await store.get(K.intent_status(name, node))
    return decode(IntentStatus, kv.value) if kv else None


async def outcome(store: MemoryStore, node: str, name: str = "i1") -> str:
    status = await read_status(store, node, name)
    return status.outcome if status else ""


async def test_each_executor_runs_its_share_once() -> None:
    store = MemoryStore()
    await store.put(K.intent("i1"), encode(intent()))
    await Daemon(store, "n3").carry_out()
    assert len((await store.range(K.intents)).kvs) == 1
    await Daemon(store, "n2").carry_out()
    kv = await store.get(K.node_spec("n2"))
    assert kv is not None and decode(NodeSpec, kv.value).cordoned
    assert [await outcome(store, node) for node in ("n2", "n1")] == ["cordoned", ""]
    before = kv.mod_revision
    await Daemon(store, "n1").carry_out()
    assert await outcome(store, "n1") == "drained", "the other's last word was not ours"
    kv = await store.get(K.node_spec("n2"))
    assert kv is not None and kv.mod_revision == before, "a node is cordoned by its own daemon alone"
    assert await store.get(K.node_spec("n1")) is None
    first = await read_status(store, "n1")
    await Daemon(store, "n1").carry_out()
    assert await read_status(store, "n1") == first, "once each"


async def test_later_undrain_cancels_queued_drain() -> None:
    store = MemoryStore()
    await store.put(K.intent("i1"), encode(intent()))
    await store.put(K.intent("i2"), encode(intent("i2", IntentKind.UNDRAIN)))
    await Daemon(store, "n2").carry_out()
    assert (await outcome(store, "n2"), await outcome(store, "n2", "i2")) == ("undrained", "unchanged")
    assert await store.get(K.node_spec("n2")) is None
    # one for another node, or an earlier one, takes nothing back
    await store.put(K.intent("i0"), encode(intent("i0", IntentKind.UNDRAIN)))
    await store.put(K.intent("i4"), encode(intent("i4", target="node/n1", executors=["n1"])))
    await store.put(K.intent("i5"), encode(intent("i5", IntentKind.UNDRAIN)))
    await Daemon(store, "n1").carry_out()
    assert await outcome(store, "n1", "i4") == "drained"


async def test_node_undrain_lifts_holds_by_owner() -> None:
    store = MemoryStore()

    def group(name: str, *nodes: str) -> GroupSpec:
        hosts = [Host(node=node) for node in nodes]
        return GroupSpec(name=name, pool="p", node=nodes[0], hosts=hosts, model_path="/m", max_running=1, max_queued=1)

    groups = {g.name: g for g in (group("a", "n1", "n2"), group("b", "n2", "n1"), group("c", "n3", "n2"))}
    for name in (*groups, "gone"):
        hold = Hold(group=name, intent="i1", by="node/n2", state="drained")
        await store.put(K.group_hold(name), encode(hold))
    await store.put(K.group_hold("other"), encode(Hold(group="other", intent="i0", by="group/other", state="drained")))
    for spec in (*groups.values(), group("other", "n4")):
        await store.put(K.group_spec(spec.name), encode(spec))
    undrain = intent("i2", IntentKind.UNDRAIN, executors=["n2", "n1"])  # n3 took `c` after it was written
    await store.put(K.intent("i2"), encode(undrain))
    await store.put(K.node_spec("n2"), encode(NodeSpec(cordoned=True, drain="i1")))

    async def read_holds() -> list[str]:
        """But of a group that was deleted: any daemon may remove that."""
        parts = [K.parts(kv.key) for kv in (await store.range(K.groups)).kvs]
        return sorted(name for _, name, kind in parts if kind == "hold" and name != "gone")

    await Daemon(store, "n1", groups).carry_out()
    assert await read_holds() == ["b", "c", "other"]
    status = await read_status(store, "n1", "i2")
    assert status is not None and (status.outcome, status.message) == ("undrained", "1 group starts again")
    await Daemon(store, "n2", groups).carry_out()
    assert await read_holds() == ["other"]
    kv = await store.get(K.node_spec("n2"))
    assert kv is not None and not decode(NodeSpec, kv.value).cordoned


async def test_follow_waits_for_all_executors() -> None:
    store = MemoryStore()
    drain = intent()
    revision = await store.put(K.intent("i1"), encode(drain))

    async def listen() -> list[tuple[str, str]]:
        statuses = follow(store, K, WrittenIntent(drain, ("n2", "n1"), revision))
        return [(status.executor, status.state) async for status in statuses]

    listening = asyncio.create_task(listen())
    for node, state in (("n2", "done"), ("n1", "running"), ("n1", "failed")):
        await asyncio.sleep(0.01)
        assert not listening.done()
        status = IntentStatus(intent="i1", executor=f"node/{node}", state=state)
        await store.put(K.intent_status("i1", node), encode(status))
    async with asyncio.timeout(5):
        assert await listening == [("node/n2", "done"), ("node/n1", "running"), ("node/n1", "failed")]
