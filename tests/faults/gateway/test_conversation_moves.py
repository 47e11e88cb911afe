"""Conversations keep their cached contexts through planned stops, and cold prompts stall nobody (ADR 36)."""

import asyncio
import time
from itertools import pairwise

import httpx
import pytest

from infctl.domain.operations.planner.spec import RolloutPolicy
from infctl_daemon.engine.sim.model import write_model
from tests.support.clients.conversations import (
    complete,
    conversing,
    count_cached,
    in_background,
    new_context,
)
from tests.support.clients.stream_client import Seen, body, until, watch
from tests.support.clusters.conversations import CONTEXT, COSTS, NO_KV_EVENTS, RATIO, SMALL_CACHE, slow_prefill
from tests.support.clusters.moves import STOPPED, flowing, moving
from tests.support.monitoring.scrape import scrape

pytestmark = [pytest.mark.faults, pytest.mark.timeout(600)]
simulated = pytest.mark.simulated


async def run(cluster, *arguments):
    """Return the seconds that the command took."""
    began = time.monotonic()
    code, output, errors = await cluster.cli(*arguments, "--yes")
    assert code == 0, output + errors
    return time.monotonic() - began


async def count_moves(cluster, reason):
    samples = await scrape(cluster.admin)
    return samples.get(("infctl_gateway_conversation_moves_total", reason, "moved"), 0)


async def list_groups_of(cluster, steps):
    await asyncio.sleep(3)  # until their records are written
    return [(await cluster.stream(step.seen.stream)).group for step in steps]


def find_longest_pause(streams):
    return max(later - earlier for seen in streams for earlier, later in pairwise(seen.times))


@simulated
async def test_a_cold_prompt_does_not_stall_a_busy_engine_and_reports_what_was_cached(tmp_path):
    async with slow_prefill(tmp_path, 1) as cluster:
        known = new_context(2048)
        await watch(cluster.url, body(known, 2))
        bystander = Seen()
        running = asyncio.create_task(watch(cluster.url, body(tokens=5000), bystander))
        await flowing(bystander)
        await asyncio.sleep(2)  # until the prefill rate is known

        prompt = known + new_context(8000)
        cold = await watch(cluster.url, body(prompt, 8))
        uncached = await watch(cluster.url, body(new_context(4000), 8))
        running.cancel()
        assert find_longest_pause([bystander]) < 1
        assert (cold.cached, cold.recomputed, uncached.cached) == (len(known), 0, 0)
        assert cold.ids == (await watch(cluster.url, body(prompt, 8, cache_salt="whole"))).ids
        await asyncio.sleep(3)
        assert "in slices" in (await cluster.cli("explain", f"stream/{cold.stream}"))[1]


@simulated
async def test_a_prompt_whose_slices_lose_their_engine_goes_to_another(tmp_path):
    async with slow_prefill(tmp_path, 2, "--sim-load-seconds=30") as cluster:
        bystanders = [Seen(), Seen()]
        running = [asyncio.create_task(watch(cluster.url, body(tokens=5000), seen)) for seen in bystanders]
        await flowing(*bystanders)
        cold = Seen()
        request = body(new_context(20_000), 8)
        answer = asyncio.create_task(watch(cluster.url, request, cold))

        async def find_target():
            record = cold.stream and await cluster.stream(cold.stream)
            return record and record.routing and record.routing.sliced and record.routing.group

        (await cluster.tree(await until(find_target, 10, "it is being sliced")))[0].kill()
        await answer
        for task in running:
            task.cancel()
        assert (cold.error, cold.cached) == (None, 0)
        assert cold.ids == (await watch(cluster.url, request)).ids


@simulated
@pytest.mark.parametrize(
    ("engine_args", "options", "has_sessions"),
    [
        pytest.param((), {}, False, id="plain", marks=pytest.mark.long),
        pytest.param(NO_KV_EVENTS, {"gateways": 3}, False, id="three gateways without KV events"),
        pytest.param(("--attn-dp-size=2",), {"tp": 2}, True, id="attention ranks and sessions"),
        pytest.param((), {"gateways": 3}, True, id="three gateways and sessions", marks=pytest.mark.long),
    ],
)
async def test_every_step_is_warm_through_a_restart_and_the_replica_is_filled_again(
    tmp_path, engine_args, options, has_sessions
):
    async with (
        slow_prefill(tmp_path, 2, *engine_args, **options) as cluster,
        conversing(*cluster.urls, has_sessions=has_sessions) as agents,
    ):
        agents.add(12, CONTEXT)
        await agents.wait_for_steps(2)
        began = time.monotonic()
        assert await run(cluster, "restart", "group/tiny-0") < 45
        await asyncio.sleep(45)
        moves = await count_moves(cluster, "balance")
        settled = time.monotonic()
        await agents.wait_for_steps(3)

        steps = agents.list_later_steps(began)
        assert min(step.cached_share for step in steps) >= 0.9
        assert max(step.ttft for step in steps) < 2 and find_longest_pause(step.seen for step in steps) < 1
        groups = await list_groups_of(cluster, {step.agent: step for step in agents.list_later_steps(settled)}.values())
        assert 4 <= groups.count("tiny-0") <= 6
        assert await count_moves(cluster, "balance") == moves <= 6


@simulated
async def test_a_rollout_of_other_weights_and_a_scale_down_hand_conversations_over(tmp_path):
    async with slow_prefill(tmp_path, 1) as cluster, conversing(cluster.url) as agents:
        agents.add(6, CONTEXT)
        await agents.wait_for_steps(2)
        began = time.monotonic()
        old_revision = (await cluster.endpoint("tiny-0")).revision
        write_model(tmp_path / "other", context=30_000)
        template = cluster.template(*COSTS, model_path=str(tmp_path / "other"), drain=cluster.spec.drain)
        policy = RolloutPolicy(min_healthy=0.5)
        await cluster.apply_pool(1, template, rollout=policy)
        (group,) = await cluster.settled()
        assert (await cluster.endpoint(group)).revision != old_revision
        await agents.wait_for_steps(1)
        # While it is judged, the new version is given its share by force.
        assert sum(step.cached_share < 0.9 for step in agents.list_later_steps(began)) <= 3
        assert await count_moves(cluster, "drain") >= 3

        began = time.monotonic()
        await cluster.apply_pool(2, template, rollout=policy)
        await cluster.settled()
        await asyncio.sleep(40)
        assert await count_moves(cluster, "balance")
        await cluster.apply_pool(1, template, rollout=policy)
        await cluster.settled()
        await agents.wait_for_steps(1)
        assert min(step.cached_share for step in agents.list_later_steps(began)) >= 0.9


@simulated
async def test_a_drain_waits_only_for_what_is_worth_moving_and_keeps_its_deadline(tmp_path):
    async with slow_prefill(tmp_path, 2) as cluster:

        async def drain(*flags):
            seconds = await run(cluster, "drain", "group/tiny-0", *flags)
            await run(cluster, "undrain", "group/tiny-0")
            await cluster.settled()
            return seconds

        pinned = {"x-infctl-group": "tiny-0"}
        idle_seconds = await drain()
        await watch(cluster.url, body(new_context(CONTEXT), 4), headers=pinned)
        async with conversing(cluster.url, tool_seconds=0.2) as short_chats:
            short_chats.add(4, 100)
            await short_chats.wait_for_steps(2)
            assert await drain() < idle_seconds + 3

        async with conversing(cluster.url) as ended:
            ended.add(4, CONTEXT)
            await ended.wait_for_steps(2)
        assert await drain() < idle_seconds + 12

        async with conversing(cluster.url) as agents:
            agents.add(6, 20_000)
            await agents.wait_for_steps(2)
            assert await drain("--deadline", "24s") < 24
            await agents.wait_for_steps(1)


@simulated
async def test_a_stalled_group_gets_no_more_steps_while_it_drains(tmp_path):
    async with slow_prefill(tmp_path, 2) as cluster, conversing(cluster.url) as agents:
        agents.add(6, 12_000)
        await agents.wait_for_steps(2)
        draining = asyncio.create_task(cluster.cli("drain", "group/tiny-0", "--yes"))
        await asyncio.sleep(2)
        (await cluster.rank("tiny-0", 0)).suspend()
        await asyncio.sleep(4)
        began = time.monotonic()
        await agents.wait_for_steps(1)
        records = [await cluster.stream(step.seen.stream) for step in agents.list_later_steps(began)]
        assert {(record.routing.group, record.attempt) for record in records if record} == {("tiny-1", 1)}
        await draining


@simulated
async def test_a_short_stall_ends_no_hand_over_and_sends_no_step_off_cold(tmp_path):
    """On a CPU, every long prefill step is such a stall."""
    async with moving(tmp_path) as moves, conversing(moves.cluster.url) as agents:

        async def stall(group):
            await moves.inject(group, "slow", factor=STOPPED)
            await asyncio.sleep(3.5)
            await moves.inject(group, "clear")

        agents.add(6, 24_000)
        await agents.wait_for_steps(2)
        began = time.monotonic()
        for _ in range(3):
            await stall("a")
            await asyncio.sleep(4)
        assert "worker.suspected" in moves.cluster.log("gateway")
        draining = asyncio.create_task(run(moves.cluster, "drain", "group/a"))
        for group in "aba":
            await asyncio.sleep(3)
            await stall(group)
        await draining
        await agents.wait_for_steps(1)
        assert min(step.cached_share for step in agents.list_later_steps(began)) >= 0.9


@simulated
async def test_a_copy_catches_up_with_a_context_that_grows_fast(tmp_path):
    async with slow_prefill(tmp_path, 2) as cluster, conversing(cluster.url, tokens=4, tool_seconds=0.5) as agents:
        agents.add(2, 10_000, result_tokens=150)
        await agents.wait_for_steps(2)
        began = time.monotonic()
        await run(cluster, "drain", "group/tiny-0")
        await agents.wait_for_steps(2)
        assert min(step.cached_share for step in agents.list_later_steps(began)) >= 0.95


async def ask(http, api, messages):
    """Return the text of the answer, and the share of the prompt that was cached."""
    if api == "/v1/responses":
        reply = (await http.post(api, json={"model": "tiny", "input": messages, "max_output_tokens": 16})).json()
        usage = reply["usage"]
        return reply["output"][-1]["content"][0]["text"], usage["input_tokens_details"]["cached_tokens"] / usage[
            "input_tokens"
        ]
    reply = (await http.post(api, json={"model": "tiny", "messages": messages, "max_tokens": 16})).json()
    usage = reply["usage"]
    if api == "/v1/messages":
        cached = usage.get("cache_read_input_tokens") or 0
        return reply["content"][-1]["text"], cached / (cached + usage["input_tokens"])
    cached = (usage.get("prompt_tokens_details") or {}).get("cached_tokens", 0)
    return reply["choices"][0]["message"]["content"], cached / usage["prompt_tokens"]


async def test_chats_on_every_api_are_handed_over_by_a_gateway_with_workers(tmp_path):
    """On real processes. Each step has a new connection, and so either worker."""
    apis = ("/v1/chat/completions", "/v1/messages", "/v1/responses")
    shares = {api: [] for api in apis}

    async def chat(url, api):
        messages = [{"role": "user", "content": f"{api} " + "the lease holds " * 600}]
        while True:
            async with httpx.AsyncClient(base_url=url, timeout=120, trust_env=False) as http:
                answer, share = await ask(http, api, messages)
            shares[api].append(share)
            messages += [{"role": "assistant", "content": answer or "."}, {"role": "user", "content": "Go on."}]
            await asyncio.sleep(1)

    async def wait_for_steps(count):
        wanted = {api: len(shares[api]) + count for api in apis}
        await until(lambda: all(len(shares[api]) >= wanted[api] for api in apis), 120, f"{count} more steps")

    async with slow_prefill(tmp_path, 1, workers=2) as cluster, asyncio.TaskGroup() as tasks:
        chats = [tasks.create_task(chat(cluster.url, api)) for api in apis]
        await cluster.apply_pool(2, cluster.spec)
        await cluster.settled()
        await wait_for_steps(3)
        await run(cluster, "drain", "group/tiny-0")
        await wait_for_steps(2)
        for task in chats:
            task.cancel()
    assert all(min(of_api[1:]) >= 0.9 for of_api in shares.values()), shares


@simulated
async def test_salted_conversations_stay_apart_and_warm_through_a_drain(tmp_path):
    """The clients do not stream."""
    prompt = new_context(CONTEXT)
    shares = {salt: [] for salt in "abcd"}

    async def agent(url, salt):
        context = prompt
        while True:
            shares[salt].append(count_cached(await complete(url, body(context, 16, cache_salt=salt))) / len(context))
            context = context + [150] * 20
            await asyncio.sleep(1)

    async with (
        slow_prefill(tmp_path, 2, SMALL_CACHE) as cluster,
        in_background(*(agent(cluster.url, salt) for salt in shares)),
    ):
        await asyncio.sleep(15)
        ratio = (await scrape(cluster.admin))[RATIO]
        assert (await cluster.cli("drain", "group/tiny-0", "--yes"))[0] == 0
        await asyncio.sleep(8)
        moved = (await scrape(cluster.admin)).get(("infctl_gateway_conversation_moves_total", "drain", "moved"))
    assert 0.37 < ratio < 0.43 and moved
    assert all(steps[0] == 0 and min(steps[1:]) > 0.9 for steps in shares.values())


@simulated
async def test_slices_are_not_reported_as_cached(tmp_path):
    bystander = Seen()
    async with slow_prefill(tmp_path, 1) as cluster, in_background(watch(cluster.url, body(tokens=5000), bystander)):
        await flowing(bystander)
        known = new_context(2048)
        await watch(cluster.url, body(known, 2))
        await asyncio.sleep(2)
        cached = {
            "cold": count_cached(await complete(cluster.url, body(new_context(6000), 4))),
            "partly": count_cached(await complete(cluster.url, body(known + new_context(6000), 4))),
            "cold, n=3": count_cached(await complete(cluster.url, body(new_context(6000), 4, n=3))),
            "two prompts": count_cached(await complete(cluster.url, body([new_context(4000), new_context(4000)], 4))),
        }
        assert cached == {"cold": 0, "partly": 2048, "cold, n=3": 0, "two prompts": 0}


@simulated
async def test_choices_of_a_step_are_warm_during_a_drain(tmp_path):
    """Each step asks for two choices, and the agent goes on with the first."""
    seconds = []

    async def agent(url):
        context = new_context(12_000)
        while True:
            began = time.monotonic()
            await complete(url, body(context, 8, n=2))
            seconds.append((began, time.monotonic() - began))
            context = context + new_context(80)
            await asyncio.sleep(1)

    async with slow_prefill(tmp_path, 2) as cluster, in_background(*(agent(cluster.url) for _ in range(4))):
        await asyncio.sleep(45)
        began = time.monotonic()
        assert (await cluster.cli("drain", "group/tiny-0", "--yes"))[0] == 0
        await asyncio.sleep(25)
    before = max(took for at, took in seconds if began - 10 < at < began - 3)
    assert max(took for at, took in seconds if at >= began) < before + 4
