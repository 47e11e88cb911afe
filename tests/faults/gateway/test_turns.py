"""When live contexts exceed a cache, warm conversations go on and cold ones wait their turn (ADR 36)."""

import asyncio
import contextlib
import json
import time
from statistics import fmean

import aiohttp
import pytest

from infctl.domain.operations.planner.spec import Autoscale, Placement
from infctl.store.records.cluster import RoleSpec
from tests.support.clients.conversations import (
    conversing,
    in_background,
    new_context,
    time_first_token,
)
from tests.support.clients.stream_client import body, until, watch
from tests.support.clusters.conversations import (
    CONTEXT,
    COSTS,
    NO_KV_EVENTS,
    RATIO,
    SMALL_CACHE,
    WAITING,
    slow_prefill,
    with_key,
)
from tests.support.clusters.templated import templated
from tests.support.monitoring.scrape import scrape

pytestmark = [pytest.mark.faults, pytest.mark.simulated, pytest.mark.timeout(600)]
CACHE = "--max-total-tokens=32000"  # for nine contexts, and their growth
HOST_TIER = ("--max-total-tokens=16000", "--enable-hierarchical-cache")
MAX_WAIT = 30.0
INTERACTIVE = {"x-infctl-priority": "interactive"}


async def read_json(cluster, *arguments):
    _, output, errors = await cluster.cli(*arguments, "-o", "json")
    assert output, errors
    return json.loads(output)


@contextlib.asynccontextmanager
async def after_thrashing(cluster, headers=None):
    """More agents make the cache thrash, and leave. A long answer then takes the share of first steps."""
    async with conversing(cluster.url) as others:
        others.add(4, CONTEXT, headers=headers)
        await until(lambda: count_waiting(cluster), 120, "steps wait for their turn")
    await asyncio.sleep(20)  # until they are no longer live
    async with in_background(watch(cluster.url, body(new_context(CONTEXT + 300), 600), timeout=600, headers=headers)):
        await asyncio.sleep(4)
        yield


async def count_waiting(cluster):
    return sum([(await scrape(admin))[WAITING] for admin in cluster.admins])


@pytest.mark.parametrize(
    ("engine_args", "options", "has_store"),
    [
        pytest.param((CACHE,), {}, False, id="without etcd"),
        pytest.param((*HOST_TIER, *NO_KV_EVENTS), {"gateways": 3}, True, id="host tier, three gateways, no KV events"),
        pytest.param(
            ("--max-total-tokens=17000", "--attn-dp-size=2"), {"tp": 2}, True, id="ranks", marks=pytest.mark.long
        ),
    ],
)
async def test_most_steps_stay_warm_and_every_agent_gets_its_turn(tmp_path, engine_args, options, has_store):
    async with (
        slow_prefill(tmp_path, 1, *engine_args, cache_wait=MAX_WAIT, **options) as cluster,
        conversing(*cluster.urls) as agents,
    ):
        agents.add(7, CONTEXT)
        await agents.wait_for_steps(2)
        assert min(step.cached_share for step in agents.list_later_steps()) > 0.9
        if not has_store:
            cluster.etcd.freeze()
        agents.add(5, CONTEXT)
        await until(lambda: count_waiting(cluster), 60, "steps wait for their turn")
        began = time.monotonic()
        await asyncio.sleep(10)
        ttft, _ = await time_first_token(cluster.url, body(new_context(300), 2))
        await asyncio.sleep(55)
        cluster.etcd.thaw()
        assert ttft < 5, "it waits only for the engine's memory, which running steps may fill"

        steps = agents.list_later_steps(began)
        assert fmean(step.cached_share for step in steps) >= 0.8
        assert max(step.ttft for step in agents.steps) <= MAX_WAIT
        assert {step.agent for step in steps} == set(range(12))


async def test_operators_see_the_turns_and_can_end_them(tmp_path):
    async with slow_prefill(tmp_path, 2, "--max-total-tokens=16000") as cluster, conversing(cluster.url) as agents:
        agents.add(6, CONTEXT)
        await agents.wait_for_steps(3)
        (pool,) = (await read_json(cluster, "top", "pools"))["items"]
        assert 0.55 < pool["status"]["liveContextRatio"] < 0.62
        assert "caches" not in (await cluster.cli("doctor"))[1]
        loss = (await read_json(cluster, "plan"))["items"][0]["status"]
        assert loss["survives"] is False and 1.1 < loss["liveContextRatio"] < 1.25
        assert (await scrape(cluster.admin))["infctl_gateway_model_survives_largest_loss", "tiny"] == 0

        agents.add(6, CONTEXT)
        await until(lambda: len(agents.list_waiting(10)) >= 3, 60, "three steps wait for their turn")
        waiting = agents.list_waiting(10)
        assert "waits for its turn" in (await cluster.cli("explain", f"stream/{waiting[0].seen.stream}"))[1]
        report = " ".join((await cluster.cli("doctor"))[1].split())
        assert "live contexts need 1" in report and "--enable-hierarchical-cache" in report
        samples = await scrape(cluster.admin)
        assert samples["infctl_gateway_pool_live_context_ratio", "tiny"] > 1.1
        assert samples["infctl_gateway_cache_waiting_streams",] >= 3

        await cluster.apply_pool(2, cluster.spec, cache_wait=0.0)
        await until(lambda: all(step.seen.done for step in waiting), 20, "nothing is held any more", exactly=True)
        await asyncio.sleep(60)
        assert not agents.list_waiting(20)
        assert "waited" in (await cluster.cli("explain", f"stream/{waiting[0].seen.stream}"))[1]
        assert "they thrash" in " ".join((await cluster.cli("doctor"))[1].split())


async def test_a_higher_class_gets_the_next_turn_and_a_retry_keeps_its_place(tmp_path):
    async with slow_prefill(tmp_path, 1, CACHE, cache_wait=40.0) as cluster, conversing(cluster.url) as agents:
        agents.add(7, CONTEXT, headers=INTERACTIVE)
        async with contextlib.AsyncExitStack() as stack:
            leaving = await stack.enter_async_context(conversing(cluster.url))
            leaving.add(1, CONTEXT, headers=INTERACTIVE)
            await stack.enter_async_context(after_thrashing(cluster, INTERACTIVE))
            agents.add(1, CONTEXT, headers={"x-infctl-priority": "batch"})
            await asyncio.sleep(1)
            agents.add(1, CONTEXT, headers=INTERACTIVE)
            await asyncio.sleep(3)
            batch, interactive = agents.list_waiting(2)
            await leaving.stop()
            await until(lambda: interactive.seen.done, 25, "it has the room of the one that left", exactly=True)
            assert not batch.seen.times

            request = body(new_context(CONTEXT), 2)
            timeouts = 0
            while timeouts < 6:
                try:
                    await watch(cluster.url, request, timeout=10)
                    break
                except TimeoutError, aiohttp.ClientError:
                    timeouts += 1
            assert 1 <= timeouts <= 4


async def test_the_key_that_causes_a_shortage_bears_it(tmp_path):
    async with (
        slow_prefill(tmp_path, 1, CACHE, keys=("amy", "bob")) as cluster,
        conversing(cluster.url) as many,
        conversing(cluster.url) as few,
    ):
        many.add(11, CONTEXT, headers=with_key("amy"))
        await until(lambda: count_waiting(cluster), 120, "steps wait for their turn")
        await asyncio.sleep(10)
        few.add(3, CONTEXT, headers=with_key("bob"))
        await few.wait_for_steps(8)
        assert max(step.ttft for step in few.steps) < 12, "the prefill of all three, in slices"
        assert fmean(step.cached_share for step in few.list_later_steps()) > 0.8
        assert len(many.list_waiting(12)) >= 3


async def test_questions_do_not_wait_while_agents_take_turns(tmp_path):
    async with slow_prefill(tmp_path, 1, CACHE) as cluster, conversing(cluster.url) as agents:
        agents.add(12, CONTEXT)
        await until(lambda: count_waiting(cluster), 120, "steps wait for their turn")
        await asyncio.sleep(10)
        for _ in range(3):
            ttft, _ = await time_first_token(cluster.url, body(new_context(2000), 4))
            assert ttft < 5 and await count_waiting(cluster)
            await asyncio.sleep(5)


@pytest.mark.parametrize(
    ("shared_tokens", "tool_seconds"),
    [pytest.param(CONTEXT, 1.0, id="a shared prefix counts once"), pytest.param(0, 30.0, id="time to spare")],
)
async def test_nothing_is_held_without_need(tmp_path, shared_tokens, tool_seconds):
    async with (
        slow_prefill(tmp_path, 1, "--max-total-tokens=20000") as cluster,
        conversing(cluster.url, tool_seconds=tool_seconds) as agents,
    ):
        shared = new_context(shared_tokens)
        for _ in range(10):
            agents.add(1, CONTEXT + 1000, shared=shared)
            await asyncio.sleep(3)
        await agents.wait_for_steps(3, timeout=200)
        assert max(step.ttft for step in agents.steps) < 8
        assert not any([(await cluster.stream(step.seen.stream)).routing.turn_seconds for step in agents.steps[:-10]])


async def test_the_autoscaler_counts_contexts_between_two_steps(tmp_path):
    """Each agent is mostly in a tool call, when its engine reports the memory as free."""
    async with slow_prefill(tmp_path, 2, "--max-total-tokens=16000") as cluster:
        rules = Autoscale(min=2, max=3, up_after=10.0)
        role = RoleSpec(replicas=2, template=cluster.spec, placement=Placement(use_gpus=False), autoscale=rules)
        await cluster.apply_pool(2, roles={"unified": role})
        async with conversing(cluster.url, tool_seconds=8.0) as agents:
            agents.add(7, CONTEXT)
            await asyncio.sleep(80)
        assert len(await cluster.groups()) == 3


async def test_cancelled_requests_leave_nothing_behind(tmp_path):
    async with slow_prefill(tmp_path, 1, SMALL_CACHE) as cluster, conversing(cluster.url) as agents:
        agents.add(3, CONTEXT)
        async with after_thrashing(cluster):
            for seconds in (0.3, 0.8, 4.0):  # in slices, held or decoding
                async with in_background(*(watch(cluster.url, body(new_context(CONTEXT), 500)) for _ in range(5))):
                    await asyncio.sleep(seconds)
                    held = await count_waiting(cluster)
        await asyncio.sleep(8)
        samples = await scrape(cluster.admin)
        ttft, _ = await time_first_token(cluster.url, body(new_context(CONTEXT), 2))
        assert held and not samples[WAITING] and samples[RATIO] < 0.65 and ttft < 5


async def test_long_prompts_of_a_burst_do_not_starve(tmp_path):
    async with slow_prefill(tmp_path, 1, SMALL_CACHE, cache_wait=40.0) as cluster, conversing(cluster.url) as agents:
        agents.add(6, CONTEXT)
        await until(lambda: count_waiting(cluster), 120, "steps wait for their turn")
        for tokens in (8000, 1400, 7000, 1400, 3500, 1400, 5000, 1400):
            agents.add(1, tokens)
            await asyncio.sleep(0.5)
        await asyncio.sleep(60)
        assert not agents.list_waiting(40)
        assert max(step.ttft for step in agents.steps) <= 40


async def test_the_wait_is_bounded_when_the_replica_with_room_has_no_slot(tmp_path):
    async with templated(tmp_path, nodes=1) as cluster, conversing(cluster.url) as agents:
        await cluster.apply_pool(2, cluster.template(*COSTS, SMALL_CACHE, max_running=6), cache_wait=15.0)
        await cluster.settled()
        agents.add(4, CONTEXT, headers={"x-infctl-group": "tiny-0"})
        await agents.wait_for_steps(2)
        async with in_background(*(watch(cluster.url, body(new_context(20), 400), group="tiny-1") for _ in range(6))):
            await asyncio.sleep(3)
            ttft, _ = await time_first_token(cluster.url, body(new_context(CONTEXT), 2))
            assert ttft <= 15


async def test_a_long_prompt_is_not_held_for_one_small_agent(tmp_path):
    async with slow_prefill(tmp_path, 1, SMALL_CACHE) as cluster, conversing(cluster.url) as agents:
        agents.add(1, 1500)
        await agents.wait_for_steps(3)
        ttft, _ = await time_first_token(cluster.url, body(new_context(13_300), 2))
        assert ttft < 20, "both fit in the cache, and the agent's whole context takes 0.8 s"


async def test_batch_agents_give_way_to_an_interactive_request(tmp_path):
    async with slow_prefill(tmp_path, 1, SMALL_CACHE) as cluster, conversing(cluster.url, tokens=4) as agents:
        agents.add(4, CONTEXT, headers={"x-infctl-priority": "batch"})
        await agents.wait_for_steps(2)
        ttft, _ = await time_first_token(cluster.url, body(new_context(CONTEXT), 2), headers=INTERACTIVE)
        assert ttft < 15


async def test_an_abandoned_wait_is_forgotten(tmp_path):
    async with slow_prefill(tmp_path, 1, SMALL_CACHE) as cluster:
        request = body(new_context(CONTEXT), 2)
        async with conversing(cluster.url) as agents:
            agents.add(3, CONTEXT)
            async with after_thrashing(cluster):
                with pytest.raises(TimeoutError):
                    await watch(cluster.url, request, timeout=5)
        await asyncio.sleep(150)
        ttft, seen = await time_first_token(cluster.url, request)
        await asyncio.sleep(3)
        waited = (await cluster.stream(seen.stream)).routing.turn_seconds
        assert waited <= ttft
