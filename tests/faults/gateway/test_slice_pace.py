"""A long context that goes in slices takes little longer than its prefill (ADR 27)."""

import asyncio
import itertools
import time

import pytest

from infctl_daemon.gateway.scheduler.moves.prefill_queue import MEMORY_WAIT_SECONDS
from tests.support.clients.stream_client import body, until, watch
from tests.support.clusters.conversations import NO_KV_EVENTS
from tests.support.clusters.moves import count_moves, moving, new_prompt

pytestmark = [pytest.mark.faults, pytest.mark.simulated, pytest.mark.timeout(240)]
CONTEXT = 60_000
# The context takes about 3 s to prefill. Each round also waits for a decode step, which is very long here.
COSTS = ("--sim-prefill-rate=40000", "--sim-prefill-depth-factor=5", "--sim-decode-seconds=0.4")
COSTS += ("--chunked-prefill-size=8192",)
STAYS_DOWN = {"firstDelaySeconds": 300, "maxDelaySeconds": 300}


async def measure_first_token(url, prompt):
    began = time.monotonic()
    seen = await watch(url, body(prompt, 1), timeout=200)
    assert seen.done
    return time.monotonic() - began


async def test_long_decode_steps_do_not_shrink_the_slices(tmp_path):
    async with moving(tmp_path, *COSTS, groups="a") as moves:
        await moves.start("a", new_prompt(8))
        for _ in range(3):  # all that the gateway learns about costs is from the first tokens
            await measure_first_token(moves.cluster.url, new_prompt(2000))
        before = await moves.count("a", "total_prefill_busy_us")
        seconds = await measure_first_token(moves.cluster.url, new_prompt(CONTEXT))
        prefill_seconds = (await moves.count("a", "total_prefill_busy_us") - before) / 1e6
        assert seconds < 2 * prefill_seconds


async def test_a_context_that_is_cached_without_the_gateways_knowledge_is_found_at_once(tmp_path):
    async with moving(tmp_path, *COSTS, *NO_KV_EVENTS, groups="a") as moves:
        prompt = new_prompt(CONTEXT)
        await measure_first_token(moves.cluster.url, prompt)
        await asyncio.sleep(60)
        url, admin = await moves.cluster.spawn_gateway("gw2", "gw2")

        async def knows_group():
            return (await moves.cluster.get(f"{admin}/v1/status"))["routable"]

        await until(knows_group, 60, "the second gateway is ready")
        await moves.start("a", new_prompt(8), url=url)
        assert await measure_first_token(url, prompt) < 2, "two slices and the request, each after a decode step"


async def test_a_context_that_fills_most_of_a_target_is_computed_once(tmp_path):
    """The target reports a slice as used memory while it runs."""
    async with moving(tmp_path, *COSTS, "--max-total-tokens=70000", groups="abc", restart=STAYS_DOWN) as moves:
        seen = await moves.start("a", new_prompt(CONTEXT), tokens=1000)
        await asyncio.gather(*(moves.start(group, new_prompt(8), tokens=1000) for group in "bc"))
        before = await moves.prefilled("b") + await moves.prefilled("c")
        await moves.kill("a")
        await until(lambda: count_moves(seen), 120, "the stream has resumed")
        assert await moves.prefilled("b") + await moves.prefilled("c") - before < 1.1 * CONTEXT


async def test_new_requests_do_not_starve_a_replay_of_memory(tmp_path):
    """Without a limit, they take the memory back after each slice, and evict the earlier ones."""
    async with moving(tmp_path, "--max-total-tokens=30000", "--sim-decode-seconds=0.1", restart=STAYS_DOWN) as moves:

        async def keep_sending(number):
            await asyncio.sleep(1.3 * number)
            while True:
                await watch(moves.cluster.url, body(new_prompt(2000), 100))
                await asyncio.sleep(0.1)

        seen = await moves.start("a", new_prompt(22_000), tokens=2000)
        moves.tasks += [asyncio.create_task(keep_sending(number)) for number in range(5)]
        await asyncio.sleep(20)
        before = len(seen.times)
        await moves.kill("a")
        await until(lambda: count_moves(seen) and len(seen.times) > before + 5, 200, "the stream has resumed")
        pause = max(later - earlier for earlier, later in itertools.pairwise(seen.times))
        assert pause < MEMORY_WAIT_SECONDS + 20, "as a new request, its prompt takes 18 s"
