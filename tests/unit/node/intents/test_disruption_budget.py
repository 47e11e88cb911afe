"""The disruption budget: two drains never both take the last spare group, and dead holders do not count."""

import asyncio
from typing import Any

import pytest

from infctl.domain.operations.disruption import Rule
from infctl.ports.store import Delete, TxnResult
from infctl.store.codec import decode, encode
from infctl.store.keys import Keys
from infctl.store.records.cluster import EndpointRecord, GroupSpec, NodeLease, PoolSpec
from infctl.store.records.intents import Disruption, Disruptions, DrainProgress, Intent, IntentStatus
from infctl_daemon.node.intents.disruption_budget import DisruptionBudget, remove_ended_permits
from tests.support.store.memory_store import MemoryStore

K = Keys()


def endpoint(group: str, state: str = "ready") -> EndpointRecord:
    return EndpointRecord(
        group=group, pool="p", node="n1", generation=1, launch=f"{group}-1", url="", model="m", revision="r",
        tokenizer="", tokenizer_digest="", context_length=1, vocab_size=1, max_running=1, max_queued=1, state=state,
    )  # fmt: skip


class Interleaving(MemoryStore):
    """Whoever asks at the same time gets a turn between a look and the write that stands on it."""

    async def txn(self, *args: Any, **kwargs: Any) -> TxnResult:
        await asyncio.sleep(0)
        return await super().txn(*args, **kwargs)


async def pool_of(*groups: str, nodes: tuple[str, ...] = ("n1", "n2")) -> MemoryStore:
    store = Interleaving()
    for group in groups:
        await store.put(K.endpoint(group), encode(endpoint(group)))
    for node in nodes:
        await store.put(K.node_lease(node), encode(NodeLease(node=node, boot_id="b", incarnation="i")))
    return store


async def start_drain(store: MemoryStore, group: str, node: str, name: str, **status: Any) -> None:
    spec = GroupSpec(name=group, pool="p", node=node, model_path="/m", max_running=1, max_queued=1)
    await store.put(K.group_spec(group), encode(spec))
    await store.put(K.intent(name), encode(Intent(intent=name, kind="drain", target=f"group/{group}", actor="amy")))
    fields = {"intent": name, "executor": f"node/{node}", "state": "running", **status}
    await store.put(K.intent_status(name, node), encode(IntentStatus(**fields)))


async def read_permits(store: MemoryStore) -> set[str]:
    kv = await store.get(K.disruption("p"))
    return set(decode(Disruptions, kv.value).groups) if kv else set()


async def test_concurrent_drains_respect_min_ready() -> None:
    store = await pool_of("a", "b")
    pool = PoolSpec(name="p", model="m", min_ready=1, disruptions=2)
    await start_drain(store, "a", "n1", "i-a")
    await start_drain(store, "b", "n2", "i-b")
    drains = [("a", DisruptionBudget(store, K, "n1")), ("b", DisruptionBudget(store, K, "n2"))]
    blocks = await asyncio.gather(
        *(budget.acquire(group, pool, f"i-{group}", below_min=False) for group, budget in drains)
    )
    assert [block.rule for block in blocks if block is not None] == [Rule.MIN_READY]
    assert len(await read_permits(store)) == 1
    winner = next(i for i, block in enumerate(blocks) if block is None)
    loser = 1 - winner
    await drains[winner][1].release_permit(drains[winner][0], "p", f"i-{drains[winner][0]}")
    assert await drains[loser][1].acquire(drains[loser][0], pool, "i-2", below_min=False) is None


async def test_the_budget_counts_living_holders_only() -> None:
    store = await pool_of("a", "b", "c", "d", nodes=("n1", "n2"))
    pool = PoolSpec(name="p", model="m", min_ready=1)
    await start_drain(store, "b", "n2", "i1")
    await start_drain(store, "c", "gone", "i0")
    held = {"b": Disruption(node="n2", intent="i1"), "c": Disruption(node="gone", intent="i0")}
    await store.put(K.disruption("p"), encode(Disruptions(pool="p", groups=held)))
    budget = DisruptionBudget(store, K, "n1")
    block = await budget.acquire("a", pool, "i2", below_min=False)
    assert block is not None and block.rule is Rule.BUDGET and "group/b" in block.why and "group/c" not in block.why
    kv = await store.get(K.node_lease("n2"))
    assert kv is not None
    await store.txn([], [Delete(K.node_lease("n2"))])
    assert await budget.acquire("a", pool, "i2", below_min=False) is None
    assert await read_permits(store) == {"a"}


async def test_unready_group_needs_no_permit() -> None:
    store = await pool_of("b")
    await store.put(K.endpoint("a"), encode(endpoint("a", "draining")))
    pool = PoolSpec(name="p", model="m", min_ready=1)
    assert await DisruptionBudget(store, K, "n1").acquire("a", pool, "i", below_min=False) is None
    assert await read_permits(store) == set()


ENDINGS = {
    "closed": lambda store: start_drain(store, "a", "n1", "i1", state="expired"),
    "group done": lambda store: start_drain(
        store, "a", "n1", "i1", groups=[DrainProgress(group="a", stage="over", outcome="drained")]
    ),
    "group moved": lambda store: start_drain(store, "a", "n2", "i9"),
    "group deleted": lambda store: store.txn([], [Delete(K.group_spec("a"))]),
    "intent deleted": lambda store: store.txn([], [Delete(K.intents, prefix=True)]),
}


@pytest.mark.parametrize("ending", ENDINGS)
async def test_permit_ends_with_its_operation(ending: str) -> None:
    store = await pool_of("a", "b", "c")
    pool = PoolSpec(name="p", model="m")
    budget = DisruptionBudget(store, K, "n1")
    await start_drain(store, "a", "n1", "i1")
    assert await budget.acquire("a", pool, "i1", below_min=False) is None
    await budget.release_permit("a", "p", "another")
    await remove_ended_permits(store, K)
    block = await budget.acquire("b", pool, "i2", below_min=False)
    assert block is not None and "group/a (drain of group/a by amy, intent i1)" in block.why
    await ENDINGS[ending](store)
    assert await budget.acquire("b", pool, "i2", below_min=False) is None
    assert await read_permits(store) == {"b"}
