"""The leader ends operations that no daemon will finish, and leaves all others alone."""

import pytest
import structlog

from infctl.ports.store import Delete
from infctl.store.codec import decode, encode
from infctl.store.keys import Keys
from infctl.store.records.cluster import GroupSpec
from infctl.store.records.intents import Disruption, Disruptions, Hold, Intent, IntentStatus
from infctl.store.stamp import now_ms
from infctl_daemon.node.cluster.assignments import Assignments
from infctl_daemon.node.cluster.leases import RotatingLease
from infctl_daemon.node.intents.reconciler import Reconciler
from infctl_daemon.node.intents.status import IntentEntry
from tests.support.store.memory_store import MemoryStore

K = Keys()
DRAIN = Intent(intent="i", kind="drain", target="group/a", parameters={"deadline_s": 100})


async def store_in_mid_drain(hold: str = "draining") -> MemoryStore:
    store = MemoryStore()
    records = {
        K.group_spec("a"): GroupSpec(name="a", pool="p", node="n1", model_path="/m", max_running=1, max_queued=1),
        K.intent("i"): DRAIN,
        K.intent_status("i", "n1"): IntentStatus(intent="i", executor="node/n1", state="running"),
        K.group_hold("a"): Hold(group="a", intent="i", by="group/a", state=hold),
        K.disruption("p"): Disruptions(pool="p", groups={"a": Disruption(node="n1", intent="i")}),
    }
    for key, record in records.items():
        await store.put(key, encode(record))
    await store.put(K.node_lease("n1"), b"{}")
    return store


async def lead(store: MemoryStore, seconds: int) -> list[str]:
    """Reconcile as a new leader, and return the states of the intent."""
    assignments = Assignments()
    for kv in store.under(K.root):
        assignments.changed(K.parts(kv.key), kv.value)
    reconciler = Reconciler(store, K, assignments, structlog.get_logger())
    for now in range(0, seconds, 5):
        await reconciler.reconcile(now)
    return [decode(IntentStatus, kv.value).state for kv in store.under(K.intent_statuses("i"))]


async def test_running_drain_is_left_alone():
    store = await store_in_mid_drain()
    revision = store.revision
    await lead(store, 200)
    assert store.revision == revision


@pytest.mark.parametrize("lost", [K.node_lease("n1"), K.group_spec("a")])
async def test_abandoned_drain_ends_after_its_deadline(lost):
    store = await store_in_mid_drain()
    cut_off = IntentEntry(store, K, "n1", DRAIN, b"", RotatingLease(store))
    await cut_off.refresh("")
    await store.txn([], [Delete(lost)])
    assert await lead(store, 90) == ["running"]
    assert await store.get(K.group_hold("a"))
    assert not decode(Disruptions, (await store.get(K.disruption("p"))).value).groups
    assert await lead(store, 110) == ["expired"]
    assert not await store.get(K.group_hold("a"))
    assert all(kv.lease for kv in store.under(K.intents))
    for _ in range(2):
        assert not await cut_off.write(cut_off.next_status("running"))


@pytest.mark.parametrize(("ms_left", "states"), [(600_000, []), (-1, ["expired"])])
async def test_intent_for_dead_node_waits_for_its_start_deadline(ms_left, states):
    store = MemoryStore()
    intent = Intent(intent="i", kind="drain", target="node/n1", executors=["n1"], not_after_ms=now_ms() + ms_left)
    await store.put(K.intent("i"), encode(intent))
    assert await lead(store, 70) == states


async def test_finished_drain_keeps_its_hold():
    store = await store_in_mid_drain("drained")
    await store.txn([], [Delete(K.intents, prefix=True)])
    await lead(store, 200)
    assert await store.get(K.group_hold("a"))
