"""`infctl bump` is one conditional transaction and leaves the same keys as a fault."""

from __future__ import annotations

import pytest

from infctl.adapters.memory_store import MemoryStore
from infctl.client.ops.bump import FenceTarget, bump, read_launch
from infctl.domain.errors import Conflict, NotFound
from infctl.store.codec import Record, decode, encode
from infctl.store.intent_records import Intent, IntentStatus
from infctl.store.keys import Keys
from infctl.store.records import FaultNotice, Generation, GroupSpec, LaunchRecord

K = Keys("c")
LAUNCH = "a-abcdefgh"


@pytest.fixture
async def store() -> MemoryStore:
    made = MemoryStore()
    spec = GroupSpec(name="a", pool="p", node="n1", model_path="/m", max_running=1, max_queued=1)
    await made.put(K.group_spec("a"), encode(spec))
    await made.put(K.group_generation("a"), encode(Generation(generation=3, launch=LAUNCH, owner="n1")))
    await made.put(K.group_launch("a", LAUNCH), encode(LaunchRecord(launch=LAUNCH, group="a", node="n1", tp=2)))
    for key in (K.endpoint("a"), K.secret("a")):
        await made.put(key, b"{}")
    return made


async def one(store: MemoryStore, key: str, kind: type[Record]) -> Record:
    kv = await store.get(key)
    assert kv is not None
    return decode(kind, kv.value)


async def test_a_bump_ends_the_launch_as_a_fault_does_and_says_who_and_why(store: MemoryStore) -> None:
    assert await bump(store, K, await read_launch(store, K, "a"), fence_only=False, reason="hangs") == 4
    generation = await one(store, K.group_generation("a"), Generation)
    assert isinstance(generation, Generation) and (generation.generation, generation.fenced) == (4, False)
    assert await store.get(K.endpoint("a")) is None and await store.get(K.secret("a")) is None
    notice = await one(store, K.fault("a", LAUNCH), FaultNotice)
    launch = await one(store, K.group_launch("a", LAUNCH), LaunchRecord)
    assert isinstance(notice, FaultNotice) and (notice.reason, notice.evidence) == ("operator", "bumped: hangs")
    assert isinstance(launch, LaunchRecord) and (launch.ended_why, launch.tp) == ("operator", 2)
    intent, status = (await store.range(K.intents)).kvs
    wanted = decode(Intent, intent.value)
    assert (wanted.kind, wanted.target, wanted.generation, wanted.reason) == ("bump", "group/a", 3, "hangs")
    assert (decode(IntentStatus, status.value).state, bool(status.lease)) == ("done", True)
    with pytest.raises(Conflict, match="already ended"):
        await read_launch(store, K, "a")


async def test_a_fence_alone_leaves_launch_and_endpoint(store: MemoryStore) -> None:
    assert await bump(store, K, await read_launch(store, K, "a"), fence_only=True) == 4
    generation = await one(store, K.group_generation("a"), Generation)
    assert isinstance(generation, Generation) and (generation.launch, generation.fenced) == (LAUNCH, True)
    assert await store.get(K.endpoint("a")) is not None
    assert (await store.range(K.faults)).kvs == ()
    assert (await read_launch(store, K, "a")).generation.generation == 4  # it can be fenced again


@pytest.mark.parametrize("fence_only", [True, False])
async def test_who_was_slower_changes_nothing(store: MemoryStore, fence_only: bool) -> None:
    seen: FenceTarget = await read_launch(store, K, "a")
    await store.put(K.group_generation("a"), encode(Generation(generation=4, launch=LAUNCH, owner="n1")))
    before = await store.range(K.root)
    with pytest.raises(Conflict, match="concurrently") as lost:
        await bump(store, K, seen, fence_only=fence_only)
    assert lost.value.exit_code == 6
    assert (await store.range(K.root)).kvs == before.kvs


async def test_what_is_not_there_cannot_be_fenced(store: MemoryStore) -> None:
    with pytest.raises(NotFound):
        await read_launch(store, K, "b")
    await store.put(K.group_spec("b"), (await store.get(K.group_spec("a"))).value)  # type: ignore[union-attr]
    with pytest.raises(Conflict, match="never run"):
        await read_launch(store, K, "b")
