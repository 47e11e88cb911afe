"""A burst of one prompt, such as an RL group, stays together. A prefix in lasting demand spreads."""

import asyncio
from collections import Counter
from itertools import batched

import pytest
import pytest_asyncio

from infctl_daemon.engine.sim.model import write_model
from tests.faults.gateway.cache_decisions import metric
from tests.support.clients.conversations import new_context
from tests.support.clients.stream_client import body, until, watch
from tests.support.clusters.cluster import running

pytestmark = [pytest.mark.faults, pytest.mark.simulated, pytest.mark.asyncio(loop_scope="module")]

GROUPS = ("a", "b", "c", "d")
PROMPT = 4000
COSTS = ("--sim-prefill-rate=15000", "--sim-first-token-seconds=0", "--sim-decode-seconds=0.5")


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def cluster(tmp_path_factory):
    folder = tmp_path_factory.mktemp("bursts")
    write_model(folder / "model", context=8192)
    async with running(folder, GROUPS, tp=1, sim=(*COSTS, "--max-total-tokens=200000"), maxRunning=64) as cluster:

        async def follows_feeds():
            return await metric(cluster.admin, "kv_feeds") == len(GROUPS)

        await until(follows_feeds, 30, "the gateway has the engines' KV events", every=0.5)
        await asyncio.sleep(2)  # for their first snapshots
        yield cluster


async def find_groups(cluster, prompts, gap_seconds=0.02, tokens=4):
    """Send the prompts without waiting for their answers. Return the group that served each."""
    tasks = []
    for prompt in prompts:
        tasks.append(asyncio.create_task(watch(cluster.url, body(prompt, tokens))))
        await asyncio.sleep(gap_seconds)
    answers = await asyncio.gather(*tasks)
    await asyncio.sleep(2)  # for the streams' records
    return [(await cluster.stream(seen.stream)).group for seen in answers]


async def test_each_rl_group_is_prefilled_once_and_has_an_engine_of_its_own(cluster):
    prompts = [new_context(PROMPT) for _ in GROUPS]
    groups = await find_groups(cluster, [prompt for prompt in prompts for _ in range(6)])
    assert sorted(batched(groups, 6, strict=True)) == [(group,) * 6 for group in GROUPS]


async def test_a_very_large_burst_uses_all_groups(cluster):
    counts = Counter(await find_groups(cluster, [new_context(PROMPT)] * 60, gap_seconds=0.002))
    assert all(counts[group] >= 12 for group in GROUPS), counts


async def test_a_new_system_prompt_spreads_with_questions_shorter_than_a_block(cluster):
    system = new_context(PROMPT)
    assert set(await find_groups(cluster, [system + new_context(10) for _ in range(8)])) == set(GROUPS)


async def test_a_prompt_that_keeps_coming_spreads(cluster):
    groups = await find_groups(cluster, [new_context(PROMPT)] * 16, gap_seconds=1.0, tokens=12)
    assert len(set(groups)) >= 3, groups
