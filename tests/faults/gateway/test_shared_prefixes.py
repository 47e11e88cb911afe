"""A prefix that conversations share takes room in a cache only once, so nobody waits for it (ADR 36)."""

import asyncio

import pytest

from tests.support.clients.conversations import conversing, in_background, new_context, time_first_token
from tests.support.clients.stream_client import body, until, watch
from tests.support.clusters.conversations import CONTEXT, RATIO, SMALL_CACHE, slow_prefill
from tests.support.monitoring.scrape import scrape

pytestmark = [pytest.mark.faults, pytest.mark.simulated, pytest.mark.timeout(600)]


async def test_a_burst_with_a_shared_prefix_counts_it_once(tmp_path):
    async with slow_prefill(tmp_path, 1, SMALL_CACHE) as cluster, conversing(cluster.url) as agents:
        agents.add(10, CONTEXT + 500, shared=new_context(CONTEXT))
        await agents.wait_for_steps(4)
        ratio = (await scrape(cluster.admin))[RATIO]
        ttft = max(step.ttft for step in agents.steps)
        assert ratio < 0.65 and ttft < 10


async def test_a_system_prompt_counts_once_after_short_first_messages(tmp_path):
    """Eight agents each begin with the system prompt and a task, one after the other."""
    system = new_context(CONTEXT)
    ttfts = []

    async def agent(url, context):
        context = context + new_context(200)  # a tool's result
        while True:
            ttft, seen = await time_first_token(url, body(context, 8))
            ttfts.append(ttft)
            context = context + seen.ids
            await asyncio.sleep(1)

    async with slow_prefill(tmp_path, 1, SMALL_CACHE, cache_wait=40.0) as cluster:
        contexts = []
        for _ in range(8):
            prompt = system + new_context(30)
            contexts.append(prompt + (await watch(cluster.url, body(prompt, 48))).ids)
        async with in_background(*(agent(cluster.url, context) for context in contexts)):
            await asyncio.sleep(20)
            samples = await scrape(cluster.admin)
            await asyncio.sleep(25)
        assert samples[RATIO] < 0.6 and max(ttfts) < 5


async def test_a_system_prompt_counts_once_after_many_sub_agents(tmp_path):
    """Each agent forks at each of its steps, and more often than a conversation keeps forks."""
    system = new_context(CONTEXT)
    ratios = []

    async def agent(cluster):
        context = system + new_context(200)
        for _ in range(20):
            await watch(cluster.url, body(context + new_context(140), 1))
            context = context + new_context(70)
            await watch(cluster.url, body(context, 1))
            await asyncio.sleep(2)
        ratios.append((await scrape(cluster.admin))[RATIO])

    async with slow_prefill(tmp_path, 1, SMALL_CACHE) as cluster:
        await asyncio.gather(*(agent(cluster) for _ in range(3)))
    own_tokens = 200 + 20 * 70 + 3 * 200  # with the sub-agents that are still live
    assert 0.45 < ratios[0] < (CONTEXT + 3 * own_tokens + 500) / 16_000


async def test_a_system_prompt_counts_once_after_a_gateway_restart(tmp_path):
    system = new_context(CONTEXT)
    contexts = [system + new_context(400) for _ in range(8)]

    async def measure(cluster):
        ttfts = []

        async def agent(context):
            while True:
                ttft, seen = await time_first_token(cluster.url, body(context, 8))
                ttfts.append(ttft)
                context += seen.ids
                await asyncio.sleep(1)

        async with in_background(*map(agent, contexts)):
            await asyncio.sleep(20)
            samples = await scrape(cluster.admin)
            await asyncio.sleep(20)
        return samples[RATIO], max(ttfts)

    async with slow_prefill(tmp_path, 1, SMALL_CACHE, cache_wait=40.0) as cluster:
        await measure(cluster)
        cluster.processes["gateway"].terminate()
        await until(lambda: cluster.processes["gateway"].poll() is not None, 30, "the gateway has stopped")
        await cluster.start_gateway()
        await asyncio.sleep(5)
        ratio, ttft = await measure(cluster)
        assert ratio < 0.7 and ttft < 5
