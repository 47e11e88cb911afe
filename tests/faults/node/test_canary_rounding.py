"""The canary lets rounding pass and catches damage: in any step, on any data-parallel rank, idle or busy."""

import pytest

from tests.faults.node.health_checks import (
    FAST,
    ask,
    generation,
    inject_fault,
    keep_busy,
    read_known_answer,
    wait_for_canaries,
)
from tests.support.clusters.noded import node_cluster
from tests.support.network.net import free_ports

pytestmark = [pytest.mark.faults, pytest.mark.simulated, pytest.mark.timeout(240)]

EIGHT_RANKS = ("--attn-dp-size", "8")


@pytest.fixture
async def cluster(tmp_path):
    async with node_cluster(tmp_path, limits={"loadsPollSeconds": 0.05}) as cluster:  # fewer tokens between canaries
        yield cluster


async def apply_group(cluster, *args, name="a"):
    """Return the port that takes the engine's faults."""
    (admin,) = free_ports(1)
    await cluster.apply(
        cluster.spec(name, tp=1, max_running=16, engine_args=[*FAST, "--sim-admin-port", str(admin), *args])
    )
    return admin


@pytest.mark.parametrize("args", [(), ("--speculative-algorithm", "UNO")], ids=["logprobs", "logprobs refused"])
async def test_rounding_neither_ends_nor_withholds_a_launch(cluster, args):
    admin = await apply_group(cluster, *args)
    first = await cluster.ready()
    known = await read_known_answer(cluster)
    await inject_fault(admin, kind="wrong_token", mode="rounding")
    await wait_for_canaries(cluster, 3)
    _, answer = await ask(cluster, "/generate", generation(0, 8) | {"input_ids": known.input_ids})
    assert answer["output_ids"] != known.output_ids
    assert (await cluster.endpoint()).launch == first.launch

    await apply_group(cluster, *args, *EIGHT_RANKS, "--sim-fault", "wrong_token:mode=rounding,dp_rank=0", name="b")
    assert (await cluster.ready("b")).generation == 1
    assert (await read_known_answer(cluster)).confirmed


@pytest.mark.parametrize(
    ("args", "fault", "evidence"),
    [
        ((), {"mode": "decode"}, "known answer"),
        ((), {"mode": "nan"}, "answered [0, 0,"),
        (EIGHT_RANKS, {"mode": "decode", "dp_rank": 5}, "data-parallel rank 5"),
        (("--speculative-algorithm", "UNO"), {"mode": "decode"}, "known answer"),
    ],
    ids=["decode", "nan", "one rank of eight", "logprobs refused"],
)
async def test_damage_ends_a_busy_launch(cluster, args, fault, evidence):
    admin = await apply_group(cluster, *args)
    endpoint = await cluster.ready()
    async with keep_busy(cluster):
        await wait_for_canaries(cluster, 1)
        await inject_fault(admin, kind="wrong_token", **fault)
        notice = await cluster.fault(endpoint.launch, seconds=180)  # without logprobs, it takes hundreds of draws
    assert notice.reason == "canary-failed"
    assert evidence in notice.evidence


@pytest.mark.parametrize(("fault", "message"), [("mode=flat", "flat logits"), ("dp_rank=7", "data-parallel rank 7")])
async def test_damaged_first_group_records_no_answer(cluster, fault, message):
    await apply_group(cluster, *EIGHT_RANKS, "--sim-fault", f"wrong_token:{fault}")
    assert message in (await cluster.status(reason="canary-failed")).message
    assert await cluster.endpoint() is None
    assert await cluster.store.get(cluster.keys.pool_answer("p")) is None


async def test_canary_prompt_is_computed_every_time(cluster):
    async def count_prefilled():
        _, body = await ask(cluster, "/v1/loads")
        return body["loads"][0]["total_prefill_uncached_tokens"]

    await apply_group(cluster)
    await cluster.ready()
    prompt = (await read_known_answer(cluster)).input_ids
    await ask(cluster, "/generate", generation(0, 1) | {"input_ids": prompt})  # a client has it cached
    await wait_for_canaries(cluster, 1)
    before = await count_prefilled()
    await wait_for_canaries(cluster, 3)
    assert await count_prefilled() - before >= len(prompt)
