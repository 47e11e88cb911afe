"""`apply` and `delete` respect what changed after they read the cluster."""

import pytest
from msgspec.structs import replace

from infctl.client.ops.apply import apply_specs
from infctl.client.ops.delete import delete, read_object
from infctl.domain.errors import Conflict
from infctl.store.codec import encode
from infctl.store.keys import Keys
from infctl.store.records.cluster import EndpointRecord, GroupSpec, PoolSpec
from tests.support.store.racing_store import RacingStore

KEYS = Keys()
GROUP = GroupSpec(name="a", pool="p", node="n1", model_path="/m", max_running=1, max_queued=1)
ENDPOINT = EndpointRecord(
    group="a", pool="p", node="n1", generation=1, launch="a-1", url="", model="m", revision="r", tokenizer="",
    tokenizer_digest="", context_length=1, vocab_size=1, max_running=1, max_queued=1,
)  # fmt: skip


async def test_apply_keeps_a_concurrent_replica():
    store = RacingStore()
    await store.put(KEYS.pool_spec("p"), encode(PoolSpec(name="p", model="m")))
    replica = encode(replace(GROUP, template_hash="v1"))
    store.before_next_write = lambda: store.put(KEYS.group_spec("a"), replica)
    with pytest.raises(Conflict, match="the controller manages it"):
        await anext(apply_specs(store, KEYS, [GROUP]))
    assert (await store.get(KEYS.group_spec("a"))).value == replica


async def test_delete_refuses_a_group_that_began_serving():
    store = RacingStore()
    await store.put(KEYS.group_spec("a"), encode(GROUP))
    target = await read_object(store, KEYS, "group/a")
    store.before_next_write = lambda: store.put(KEYS.endpoint("a"), encode(ENDPOINT))
    with pytest.raises(Conflict, match="still serving"):
        await delete(store, KEYS, target, reason="")
    assert await store.get(KEYS.group_spec("a")) is not None
