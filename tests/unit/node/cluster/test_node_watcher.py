"""A daemon receives everything that concerns its node, and nothing else."""

import asyncio
import contextlib

import pytest
import structlog

from infctl.client.ops.apply import apply_specs
from infctl.client.ops.intents import write_intent
from infctl.domain.operations.intents import IntentKind
from infctl.ports.store import Delete
from infctl.store.codec import encode
from infctl.store.keys import Keys
from infctl.store.records.cluster import GroupSpec, Host, LaunchPlan, LaunchRecord, PoolSpec
from infctl.store.records.intents import Hold, Intent, IntentStatus
from infctl_daemon.node.cluster import node_watcher
from infctl_daemon.node.cluster.node_watcher import NodeWatcher
from infctl_daemon.node.cluster.relay import NotificationRelay
from tests.support.clients.stream_client import until
from tests.support.store.memory_store import MemoryStore

K = Keys("t")
LOG = structlog.get_logger()


def group(name, *nodes, pool="p"):
    hosts = [Host(node=node) for node in nodes] if len(nodes) > 1 else []
    return GroupSpec(name=name, pool=pool, node=nodes[0], hosts=hosts, model_path="/m", max_running=1, max_queued=1)


async def apply(store, *specs):
    async for _ in apply_specs(store, K, [*(PoolSpec(name=s.pool, model=s.pool) for s in specs), *specs]):
        pass


@contextlib.asynccontextmanager
async def in_background(coroutine):
    task = asyncio.create_task(coroutine)
    try:
        yield
    finally:
        task.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await task


class Daemon:
    """What the daemon of n1 has received: `view` by key, and `received` in order."""

    def __init__(self, store):
        self.view = {}
        self.received = []
        self.running = set()
        self.watcher = NodeWatcher(store, K, "n1", LOG, self._changed, lambda: self.running)

    def _changed(self, key, value, revision):
        self.received.append(key)
        self.view[key] = value

    async def wait_for_keys(self, *keys):
        await until(lambda: all(self.view.get(key) for key in keys), 60, f"{keys} arrive")

    async def wait_for_groups(self, *groups):
        await until(lambda: self.watcher.groups.keys() == set(groups), 60, f"only {groups} are watched")


@contextlib.asynccontextmanager
async def daemon(store, running=()):
    node = Daemon(store)
    node.running.update(running)
    async with in_background(node.watcher.follow(await node.watcher.list())):
        yield node


@pytest.fixture
def store(monkeypatch):
    monkeypatch.setattr(node_watcher, "PRUNE_INTERVAL", 0.005)
    return MemoryStore()


async def write_activity(store, name, node, pool):
    """Write a group, a drain of it and one key of every other kind; return the keys."""
    await apply(store, group(name, node, pool=pool))
    written = await write_intent(store, K, IntentKind.DRAIN, f"group/{name}", parameters={})
    keys = [K.node_status(node), K.node_lease(node), K.group_status(name), K.fault(name, "l")]
    keys += [K.suspicion(name, "l", "gw"), K.intent_status(written.intent.intent, node)]
    for key in (*keys, K.pool_status(pool), K.endpoint(name)):
        await store.put(key, b"{}")
    return {*keys, K.group_spec(name), K.pool_spec(pool), K.intent(written.intent.intent), K.node_notification(node)}


async def test_nothing_of_an_unrelated_node_arrives(store):
    await write_activity(store, "before", "n2", "q")
    async with in_background(NotificationRelay(store, K, LOG).run()), daemon(store) as n1:
        await write_activity(store, "a1", "n10", "p")
        own_keys = await write_activity(store, "a", "n1", "p")
        await write_activity(store, "a2", "n2", "p2")
        await store.put(K.policy, b"{}")
        await n1.wait_for_keys(*own_keys, K.policy)
        assert set(n1.received) == {*own_keys, K.policy}


async def test_the_cli_needs_no_relay(store):
    async with daemon(store) as n1:
        await n1.wait_for_keys(*await write_activity(store, "a", "n1", "p"))
        await apply(store, group("wide", "n2", "n1"))
        await store.put(K.node_lease("n3"), b"{}")
        await apply(store, group("wider", "n1", "n3"))
        written = await write_intent(store, K, IntentKind.DRAIN, "node/n3", parameters={})
        await n1.wait_for_keys(K.group_spec("wide"), K.intent(written.intent.intent))


@pytest.mark.parametrize("known", [False, True])
async def test_the_pool_hosts_and_hold_arrive_before_the_spec(store, known):
    async with daemon(store) as n1:
        if known:
            await apply(store, group("a", "n1"))
            await n1.wait_for_keys(K.group_spec("a"))
        first = [K.node_lease("n2"), K.node_spec("n2"), K.group_hold("a")]
        for key in first:
            await store.put(key, b"{}")
        await apply(store, spec := group("a", "n1", "n2", pool="q"))
        await until(lambda: b'"n2"' in n1.view.get(K.group_spec(spec.name), b""), 60, "the spec arrives")
        before = n1.received[: len(n1.received) - n1.received[::-1].index(K.group_spec("a"))]
        assert {*first, K.pool_spec("q")} <= set(before)


async def test_late_relay_covers_older_writers(store):
    async with daemon(store) as n1:
        await store.put(K.group_spec("early"), encode(group("early", "n1")))
        await store.put(K.group_spec("moved"), encode(group("moved", "n2")))
        for name in ("early", "moved"):
            await store.put(K.intent(name), encode(Intent(intent=name, kind="drain", target=f"group/{name}")))
        for n in range(300):  # more than one transaction can notify
            await store.put(K.group_spec(f"g{n}"), encode(group(f"g{n}", f"m{n}")))
        async with in_background(NotificationRelay(store, K, LOG).run()):
            await n1.wait_for_keys(K.group_spec("early"), K.intent("early"))
            assert K.intent("moved") not in n1.view
            await store.put(K.group_spec("moved"), encode(group("moved", "n1")))
            await n1.wait_for_keys(K.group_spec("moved"), K.intent("moved"))
            assert len((await store.range(K.nodes)).kvs) == 302


async def test_a_gateway_drain_notifies_no_node(store):
    await store.put(K.intent("i1"), encode(Intent(intent="i1", kind="drain", target="gateway/gw", executors=["gw"])))
    await store.put(K.intent("i2"), encode(Intent(intent="i2", kind="drain", target="node/n1")))
    async with daemon(store) as n1, in_background(NotificationRelay(store, K, LOG).run()):
        await n1.wait_for_keys(K.node_notification("n1"))
        assert await store.get(K.node_notification("gw")) is None


async def test_a_gap_is_followed_by_a_full_list(store):
    async with daemon(store) as n1:
        # nothing here yields to the daemon, so it finds the history compacted
        await apply(store, group("a", "n1"), group("b", "n1"))
        await store.compact(await store.put(K.policy, b"{}"))
        await n1.wait_for_keys(K.group_spec("a"), K.group_spec("b"))


async def test_moved_group_is_watched_while_it_runs(store):
    await apply(store, group("a", "n1"), group("b", "n1"))
    await store.put(K.node_lease("n2"), b"{}")
    async with daemon(store, running={"a"}) as n1:
        await apply(store, group("a", "n2"))
        await store.txn([], [Delete(K.group_spec("b"))])
        await n1.wait_for_groups("a")
        await store.put(K.fault("a", "l"), b"{}")
        await n1.wait_for_keys(K.fault("a", "l"), K.node_lease("n2"))
        n1.running.clear()
        await n1.wait_for_groups()
        assert [key for key, value in n1.view.items() if value] == [K.node_notification("n1")]
        await apply(store, group("a", "n1"))
        await n1.wait_for_keys(K.group_spec("a"), K.pool_spec("p"))


async def test_the_first_list_finds_launches_holds_and_open_intents(store):
    for name in ("member", "ended", "held", "adopted", "other"):
        await store.put(K.group_spec(name), encode(group(name, "n2")))
    for name, ended_at in (("member", ""), ("ended", "now")):
        record = LaunchRecord(launch="l", group=name, node="n2", ended_at=ended_at)
        plan = LaunchPlan(launch="l", group=name, owner="n2", spec=group(name, "n2", "n1"), served_model="m",
                          revision="r", leader="", rendezvous=1, url="")  # fmt: skip
        await store.put(K.group_launch(name, "l"), encode(record))
        await store.put(K.launch_plan(name, "l"), encode(plan))
    for name, by in (("held", "node/n1"), ("deleted", "group/deleted"), ("other", "node/n2")):
        await store.put(K.group_hold(name), encode(Hold(group=name, intent="i", by=by, state="drained")))
    await store.put(K.group_spec("unreadable"), b"not json")
    for name, closed_by in (("i1", "n2"), ("i10", "n1")):
        await store.put(
            K.intent(name), encode(Intent(intent=name, kind="drain", target="node/n2", executors=["n2", "n1"]))
        )
        await store.put(K.intent_status(name, closed_by), encode(IntentStatus(intent=name, executor="", state="done")))
    async with daemon(store, running={"adopted"}) as n1:
        assert n1.watcher.groups.keys() == {"member", "held", "deleted", "unreadable", "adopted"}
        assert [key for key in n1.received if key.startswith(K.intents)] == [
            K.intent("i1"),
            K.intent_status("i1", "n2"),
        ]
        await store.put(K.intent_status("i1", "n1"), encode(IntentStatus(intent="i1", executor="", state="done")))
        await until(lambda: n1.view[K.intent("i1")] is None, 60, "the closed intent is no longer watched")
