"""No step waits unless the engine shows that our contexts evict each other (ADR 36)."""

import asyncio

import pytest

from tests.support.clients.conversations import complete, conversing, in_background, new_context, time_first_token
from tests.support.clients.stream_client import body, watch
from tests.support.clusters.conversations import CONTEXT, RATIO, SMALL_CACHE, WAITING, slow_prefill, with_key
from tests.support.clusters.kv_store import flush
from tests.support.monitoring.scrape import scrape

pytestmark = [pytest.mark.faults, pytest.mark.simulated, pytest.mark.timeout(600)]
CACHE = "--max-total-tokens=32000"


async def list_turn_waits(cluster, steps):
    records = [await cluster.stream(step.seen.stream) for step in steps if step.seen.done]
    return [record.routing.turn_seconds for record in records if record and record.routing.turn_seconds]


async def test_questions_are_answered_beside_agents_that_fill_the_cache(tmp_path):
    async with slow_prefill(tmp_path, 1, CACHE) as cluster, conversing(cluster.url, tokens=8, tool_seconds=3) as agents:
        agents.add(8, 3500)
        await agents.wait_for_steps(2)
        for _ in range(3):
            await asyncio.wait_for(complete(cluster.url, body(new_context(2200), 4)), 5)
            await asyncio.sleep(8)
        assert min(step.cached_share for step in agents.list_later_steps()) > 0.9


async def test_a_key_that_only_keeps_contexts_alive_holds_up_no_other(tmp_path):
    async with (
        slow_prefill(tmp_path, 1, CACHE, keys=("amy", "bob")) as cluster,
        conversing(cluster.url, tokens=1) as agents,
    ):
        agents.add(12, 2400, headers=with_key("amy"), result_tokens=0)
        await agents.wait_for_steps(2)
        ttft, _ = await time_first_token(cluster.url, body(new_context(2000), 2), headers=with_key("bob"))
        assert ttft < 3


async def test_misses_after_a_flush_make_nobody_wait(tmp_path):
    async with slow_prefill(tmp_path, 1, CACHE) as cluster, conversing(cluster.url, tokens=4) as agents:
        agents.add(5, CONTEXT)
        await agents.wait_for_steps(2)
        await flush(cluster, "tiny-0")
        await agents.wait_for_steps(2)
        assert sum(step.cached_share < 0.5 for step in agents.list_later_steps()) >= 2
        agents.add(5, CONTEXT + 50)
        await agents.wait_for_steps(2)
        assert 0.94 < (await scrape(cluster.admin))[RATIO] < 1
        assert not await list_turn_waits(cluster, agents.steps)


async def test_a_sub_agent_stays_with_its_parents_context_in_a_nearly_full_cache(tmp_path):
    async with slow_prefill(tmp_path, 2, SMALL_CACHE) as cluster, conversing(cluster.url) as agents:
        agents.add(4, 3500, headers={"x-infctl-group": "tiny-0"})
        await agents.wait_for_steps(2)
        fork = await watch(cluster.url, body(agents.steps[0].prompt[:3200] + new_context(1000), 2))
        assert fork.cached >= 3200


async def test_waits_end_soon_after_the_contexts_fit_again(tmp_path):
    async with slow_prefill(tmp_path, 1, SMALL_CACHE) as cluster, conversing(cluster.url, tokens=8) as agents:
        agents.add(4, CONTEXT)
        async with conversing(cluster.url, tokens=8) as others:
            others.add(3, CONTEXT)
            await asyncio.sleep(40)
            assert (await scrape(cluster.admin))[WAITING]
        await asyncio.sleep(45)
        earlier_steps = len(agents.steps)
        async with in_background(watch(cluster.url, body(new_context(1600), 200))):
            agents.add(1, 1500)
            await agents.wait_for_steps(2)
            assert (await scrape(cluster.admin))[RATIO] > 0.96
        assert not await list_turn_waits(cluster, agents.steps[earlier_steps:])
