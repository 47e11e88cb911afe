"""What cache-aware routing sends to engines: the replica of a data-parallel group, by prefix, salt and pool."""

import asyncio

import pytest

from infctl.store.codec import encode
from infctl.store.records.cluster import PoolSpec
from tests.support.clients.stream_client import until

pytestmark = [pytest.mark.faults, pytest.mark.asyncio(loop_scope="module")]

PROMPT = list(range(300, 700))
OTHER_PROMPT = list(range(301, 701))


async def generate(stage, ids, headers=None, **more):
    request = {"input_ids": ids, "sampling_params": {"max_new_tokens": 2}, **more}
    assert (await stage.post("/generate", request, **(headers or {})))[0] == 200


async def test_a_prompt_returns_to_its_replica_and_a_short_one_goes_by_load(stage):
    engine = await stage.add(replicas=2)
    engine.loads = [{"dp_rank": 0}, {"dp_rank": 1}]
    engine.hold(after=1)
    first = asyncio.create_task(generate(stage, PROMPT))
    await until(lambda: engine.generated, 10, "the first request")
    second = asyncio.create_task(generate(stage, OTHER_PROMPT))
    await until(lambda: len(engine.generated) == 2, 10, "the second request")
    engine.flowing.set()
    await asyncio.gather(first, second)
    for ids in (OTHER_PROMPT, PROMPT, [300]):
        await generate(stage, [*ids, 300])
    assert [body.get("routed_dp_rank") for body in engine.generated] == [0, 1, 1, 0, 0]


async def test_new_prompt_avoids_a_rank_that_others_fill(stage):
    engine = await stage.add(attention_ranks=3)
    engine.loads = [{"dp_rank": rank, "num_running_reqs": running} for rank, running in enumerate((2, 2, 0))]
    engine.hold(after=1)
    short = asyncio.create_task(generate(stage, [300]))
    await until(lambda: engine.polls >= 2, 30, "the gateway has the load")
    engine.flowing.set()
    await asyncio.gather(short, generate(stage, PROMPT))
    assert engine.generated[1]["routed_dp_rank"] == 2


async def test_bootstrap_room_selects_the_prefill_rank(stage):
    prefill = await stage.add(role="prefill", bootstrap_port=1, attention_ranks=7)
    prefill.loads = [{"dp_rank": rank} for rank in range(7)]
    decode = await stage.add(role="decode")
    await stage.paired(1)
    for _ in range(5):
        await generate(stage, PROMPT)
    rooms = {body["bootstrap_room"] for body in decode.generated}
    assert len(rooms) == 5
    assert len({room % 7 for room in rooms}) == 1
    assert not any("routed_dp_rank" in body for body in prefill.generated + decode.generated)


@pytest.mark.parametrize("other", [{"cache_salt": "t"}, {"extra_key": "k"}, {"image_data": "data:image/png;base64,AA"}])
async def test_a_prefix_counts_only_for_requests_that_can_share_its_kv(stage, other):
    idle = await stage.add()
    warm = await stage.add()
    await generate(stage, PROMPT, {"x-infctl-group": warm.record.group}, cache_salt="s")
    await generate(stage, PROMPT, **{"cache_salt": "s", **other})
    await generate(stage, PROMPT, cache_salt="s")
    assert (len(idle.generated), len(warm.generated)) == (1, 2)


async def test_a_least_loaded_pool_ignores_the_cache(stage):
    idle = await stage.add(pool="plain")
    warm = await stage.add(pool="plain")
    pool = PoolSpec(name="plain", model="tiny", routing="least-loaded")
    await generate(stage, PROMPT, {"x-infctl-group": warm.record.group})
    await generate(stage, PROMPT)
    assert not idle.generated
    await stage.cluster.store.put(stage.cluster.keys.pool_spec("plain"), encode(pool))

    async def ignored():
        await generate(stage, PROMPT)
        return idle.generated

    await until(ignored, 10, "the first group gets the prompt")
