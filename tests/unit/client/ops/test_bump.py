"""`infctl bump` is one conditional transaction and leaves the same keys as a fault."""

import pytest

from infctl.client.ops.bump import FenceTarget, bump, read_launch
from infctl.domain.errors import Conflict, NotFound
from infctl.store.codec import Record, decode, encode
from infctl.store.keys import Keys
from infctl.store.records.cluster import FaultNotice, Generation, GroupSpec, LaunchRecord
from infctl.store.records.intents import Intent, IntentStatus
from tests.support.store.memory_store import MemoryStore

KEYS = Keys("c")
LAUNCH = "a-abcdefgh"


@pytest.fixture
async def store() -> MemoryStore:
    store = MemoryStore()
    spec = GroupSpec(name="a", pool="p", node="n1", model_path="/m", max_running=1, max_queued=1)
    await store.put(KEYS.group_spec("a"), encode(spec))
    await store.put(KEYS.group_generation("a"), encode(Generation(generation=3, launch=LAUNCH, owner="n1")))
    await store.put(KEYS.group_launch("a", LAUNCH), encode(LaunchRecord(launch=LAUNCH, group="a", node="n1", tp=2)))
    for key in (KEYS.endpoint("a"), KEYS.secret("a")):
        await store.put(key, b"{}")
    return store


async def read_record(store: MemoryStore, key: str, kind: type[Record]) -> Record:
    kv = await store.get(key)
    assert kv is not None
    return decode(kind, kv.value)


async def test_bump_ends_the_launch_and_is_audited(store: MemoryStore) -> None:
    assert await bump(store, KEYS, await read_launch(store, KEYS, "a"), fence_only=False, reason="hangs") == 4
    generation = await read_record(store, KEYS.group_generation("a"), Generation)
    assert isinstance(generation, Generation) and (generation.generation, generation.fenced) == (4, False)
    assert await store.get(KEYS.endpoint("a")) is None and await store.get(KEYS.secret("a")) is None
    notice = await read_record(store, KEYS.fault("a", LAUNCH), FaultNotice)
    launch = await read_record(store, KEYS.group_launch("a", LAUNCH), LaunchRecord)
    assert isinstance(notice, FaultNotice) and (notice.reason, notice.evidence) == ("operator", "bumped: hangs")
    assert isinstance(launch, LaunchRecord) and (launch.ended_why, launch.tp) == ("operator", 2)
    intent, status = (await store.range(KEYS.intents)).kvs
    record = decode(Intent, intent.value)
    assert (record.kind, record.target, record.generation, record.reason) == ("bump", "group/a", 3, "hangs")
    assert (decode(IntentStatus, status.value).state, bool(status.lease)) == ("done", True)
    with pytest.raises(Conflict, match="already ended"):
        await read_launch(store, KEYS, "a")


async def test_fence_only_keeps_launch_and_endpoint(store: MemoryStore) -> None:
    assert await bump(store, KEYS, await read_launch(store, KEYS, "a"), fence_only=True) == 4
    generation = await read_record(store, KEYS.group_generation("a"), Generation)
    assert isinstance(generation, Generation) and (generation.launch, generation.fenced) == (LAUNCH, True)
    assert await store.get(KEYS.endpoint("a")) is not None
    assert (await store.range(KEYS.faults)).kvs == ()
    assert (await read_launch(store, KEYS, "a")).generation.generation == 4  # it can be fenced again


@pytest.mark.parametrize("fence_only", [True, False])
async def test_lost_race_changes_nothing(store: MemoryStore, fence_only: bool) -> None:
    target: FenceTarget = await read_launch(store, KEYS, "a")
    await store.put(KEYS.group_generation("a"), encode(Generation(generation=4, launch=LAUNCH, owner="n1")))
    before = await store.range(KEYS.root)
    with pytest.raises(Conflict, match="concurrently") as lost:
        await bump(store, KEYS, target, fence_only=fence_only)
    assert lost.value.exit_code == 6
    assert (await store.range(KEYS.root)).kvs == before.kvs


async def test_missing_group_or_launch_is_refused(store: MemoryStore) -> None:
    with pytest.raises(NotFound):
        await read_launch(store, KEYS, "b")
    await store.put(KEYS.group_spec("b"), (await store.get(KEYS.group_spec("a"))).value)  # type: ignore[union-attr]
    with pytest.raises(Conflict, match="never run"):
        await read_launch(store, KEYS, "b")
