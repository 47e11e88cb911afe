"""Engines that crash under load get less of it, and no request is blamed."""

import asyncio
import itertools

import pytest

from infctl.store.codec import encode
from infctl.store.records.poison import LoadLimitRecord
from infctl.store.stamp import now_text
from tests.faults.gateway.overload import SAFE_LOAD, clients, read_limit, send_bursts
from tests.support.clients.stream_client import Seen, body, until, watch
from tests.support.clusters.cluster import running
from tests.support.clusters.one_replica import one_group
from tests.support.clusters.sleeping_models import assert_served, deploy, wait_for_state
from tests.support.clusters.templated import templated
from tests.support.doctor import wait_for_finding, wait_until_clean

pytestmark = [pytest.mark.faults, pytest.mark.timeout(900)]

SIM = ("--sim-decode-seconds", "0.05", "--sim-crash-above-running", str(SAFE_LOAD))


async def settle(cluster, outcomes):
    async def has_safe_limit():
        return (record := await read_limit(cluster)) and record.limit <= SAFE_LOAD

    await until(has_safe_limit, 200, "the pool has a safe limit")
    await cluster.healthy("a", "b", timeout=200)
    assert "poison" not in outcomes
    outcomes.clear()


@pytest.mark.parametrize("gateways", [2, pytest.param(1, marks=pytest.mark.long)])
async def test_pool_settles_below_the_load_that_crashes_it(tmp_path, gateways):
    async with running(tmp_path, tp=1, sim=SIM) as cluster:
        urls = [cluster.url]
        if gateways > 1:
            urls.append((await cluster.spawn_gateway("gw2", "gw2"))[0])
        async with clients(urls) as outcomes:
            await settle(cluster, outcomes)
            await until(lambda: outcomes.total() >= 150, 200, "150 more requests")
            await wait_for_finding(cluster, "pool/tiny", "maxRunning")
        assert outcomes["completed"] >= 0.95 * outcomes.total() and "poison" not in outcomes, outcomes
        assert len(await cluster.faults()) <= 6
        await cluster.apply_groups(("a", "b"), tp=1, sim=SIM, maxRunning=(await read_limit(cluster)).limit)
        for group in ("a", "b"):
            assert await read_limit(cluster), "a launch still runs with the old maxRunning"
            code, _, errors = await cluster.cli("restart", f"group/{group}", "--yes", timeout=120)
            assert code == 0, errors
        await wait_until_clean(cluster)


@pytest.mark.long
async def test_raising_too_far_costs_one_engine_and_no_decoding_request(tmp_path):
    async with running(tmp_path, tp=1, sim=SIM) as cluster, clients([cluster.url]) as outcomes:
        await settle(cluster, outcomes)
        crashes = len(await cluster.faults())

        async def has_gone_too_far():
            return (await read_limit(cluster)).setbacks

        await until(has_gone_too_far, 400, "the limit has been raised too far", every=1)
        await cluster.healthy("a", "b")
        assert SAFE_LOAD - 2 <= (await read_limit(cluster)).limit <= SAFE_LOAD
        assert len(await cluster.faults()) == crashes + 1 <= 6
        assert set(outcomes) <= {"completed", "unavailable"}
        assert outcomes["unavailable"] == len((await cluster.store.range(cluster.keys.poison_requests)).kvs)


@pytest.mark.simulated
async def test_load_that_grows_slowly_is_limited_although_a_request_was_blamed(tmp_path):
    """The request that is one too many looks like poison."""
    errors = []

    async def send(number):
        await asyncio.sleep(number)
        prompt = [20 + number]
        while True:
            seen = await watch(cluster.url, body(prompt=prompt, tokens=2000), timeout=300)
            if seen.error:
                errors.append(seen.error)
            if seen.error and not seen.error["retryable"]:
                prompt.append(5)
            await asyncio.sleep(0.5)

    # No answer ends, so that no request starts beside the canary, which may be the one too many.
    sim = (*SIM, "--sim-steps-per-turn=2", "--sim-decode-seconds=0.2")
    async with one_group(tmp_path, *sim, delay=2) as cluster, asyncio.TaskGroup() as tasks:
        senders = [tasks.create_task(send(number)) for number in range(SAFE_LOAD + 1)]
        assert (await until(lambda: read_limit(cluster), 120, "the pool has a limit")).limit <= SAFE_LOAD
        await asyncio.sleep(10)
        assert await read_limit(cluster) and len(await cluster.faults()) == 3
        _, verdicts, _ = await cluster.cli("get", "verdicts", "-o", "name")
        assert verdicts.split() == ["verdict/tiny.unified"], "the request is no longer refused"

        async def has_gone_too_far():
            return (await read_limit(cluster)).setbacks

        errors.clear()
        await until(has_gone_too_far, 200, "the limit has been raised too far", every=1)
        await cluster.healthy("a")
        assert len(await cluster.faults()) == 4
        assert all("migration limit" in error["message"] for error in errors), "that crash counts against no request"
        for sender in senders:
            sender.cancel()


@pytest.mark.simulated
async def test_limit_begins_beside_a_group_with_few_slots(tmp_path):
    async with running(tmp_path, ("b",), tp=1, sim=SIM, maxRunning=4) as cluster:
        await asyncio.gather(*(watch(cluster.url, body([20 + number], 160)) for number in range(4)))
        await cluster.apply_groups(("a",), tp=1, sim=SIM, maxRunning=64)
        await send_bursts(cluster, "ab")
        assert (await read_limit(cluster)).limit == 10


@pytest.mark.simulated
async def test_new_limit_holds_for_the_requests_that_its_crash_excuses(tmp_path):
    async with running(tmp_path, tp=1, sim=(*SIM, "--sim-load-seconds=10")) as cluster:
        await send_bursts(cluster, "ab")
        assert [fault.group for fault in await cluster.faults()] == ["a"] * 3


@pytest.mark.simulated
async def test_load_of_the_only_replica_does_not_count_towards_a_raise(tmp_path):
    sim = (*SIM, "--sim-load-seconds=35")
    async with running(tmp_path, ("a",), tp=1, sim=sim, pool={"launchWaitSeconds": 200}) as cluster:
        await send_bursts(cluster, "a")
        await asyncio.sleep(15)
        assert not (await read_limit(cluster)).is_probing
        await asyncio.sleep(20)
        assert (await read_limit(cluster)).is_probing


@pytest.mark.simulated
async def test_limit_holds_for_bursts_at_two_idle_gateways(tmp_path):
    async with running(tmp_path, ("a",), tp=1, sim=SIM, pool={"launchWaitSeconds": 200}) as cluster:
        urls = cluster.url, (await cluster.spawn_gateway("gw2", "gw2"))[0]
        for turn in range(4):
            await cluster.healthy("a")
            await asyncio.sleep(6)  # each gateway has reported that it is idle
            requests = [body([20 + number, 20 + turn], 20) for number in range(20)]
            answers = await asyncio.gather(*map(watch, itertools.cycle(urls), requests))
        assert [seen.error for seen in answers] == [None] * 20
        assert len(await cluster.faults()) == 3


@pytest.mark.simulated
async def test_gateway_without_traffic_takes_no_share_of_a_limit(tmp_path):
    async with running(tmp_path, ("a",), tp=1, sim=SIM, pool={"launchWaitSeconds": 200}) as cluster:
        await cluster.spawn_gateway("gw2", "gw2")
        await send_bursts(cluster, "a")
        streams = [Seen() for _ in range((await read_limit(cluster)).limit)]
        answers = asyncio.gather(*(watch(cluster.url, body(tokens=100), seen) for seen in streams))
        await until(lambda: all(seen.ids for seen in streams), 30, "all have started")
        assert not any(seen.done for seen in streams)
        await answers


@pytest.mark.simulated
async def test_expired_limit_does_not_come_back(tmp_path):
    """Its key lasts until its lease ends."""
    async with running(tmp_path, ("a",), tp=1) as cluster:
        now = now_text()
        expired = LoadLimitRecord(pool="tiny", role="unified", limit=1, crash_load=40, at=now, expires_at=now)
        await cluster.store.put(cluster.keys.load_limits + "tiny.unified", encode(expired))
        await asyncio.sleep(40)
        assert not (await cluster.cli("get", "verdicts", "-o", "name"))[1]


@pytest.mark.simulated
async def test_limit_outlasts_a_sleep_and_ends_with_its_template(tmp_path):
    async with templated(tmp_path, nodes=2) as cluster:
        await deploy(cluster, "b")
        await deploy(cluster, "a", "--min", "0", "--idle", "15s", "--sim-crash-above-running", str(SAFE_LOAD))

        async def send_burst(turn):
            requests = (body([20 + number, 20 + turn], 20, model="a") for number in range(20))
            return [seen.error for seen in await asyncio.gather(*(watch(cluster.url, each) for each in requests))]

        for turn in range(3):
            await assert_served(cluster, "a")
            await asyncio.sleep(2)
            await send_burst(turn)
        await wait_for_state(cluster, "a", "asleep")
        await asyncio.sleep(10)
        assert await send_burst(3) == [None] * 20
        assert len(await cluster.events("launch.failed")) == 3

        await deploy(cluster, "a", "--min", "0", "--idle", "15s")
        await asyncio.sleep(5)
        assert not (await cluster.cli("get", "verdicts", "-o", "name"))[1]
