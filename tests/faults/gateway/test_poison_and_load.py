"""A poison request gains nothing from the load around it."""

import asyncio

import pytest

from infctl.domain.routing.blame.poison import UNPROVEN_REFUSAL_SECONDS
from tests.faults.gateway.overload import SAFE_LOAD, clients, read_limit, send_bursts
from tests.faults.gateway.poison_requests import BAD_REQUEST, POISON, SIM, SLOW_PREFILL, WAITING_POOL, send_with_retries
from tests.support.clients.stream_client import body, until, watch
from tests.support.clusters.cluster import running

pytestmark = [pytest.mark.faults, pytest.mark.simulated, pytest.mark.timeout(1500)]


async def send_beside(cluster, request, streams):
    """Send it once to the group `a`, while so many others decode there. Return its error."""
    others = asyncio.gather(*(send_with_retries(cluster.url, body([40 + n], 60), "a") for n in range(streams)))
    await asyncio.sleep(1)
    error = (await watch(cluster.url, request, group="a")).error
    assert await others == [None] * streams
    return error


@pytest.mark.parametrize("gateways", [pytest.param(1, marks=pytest.mark.long), 2])
async def test_poison_costs_one_engine_while_a_load_limit_rises(tmp_path, gateways):
    """The group that tries the higher limit has more requests than any has survived."""
    sim = (*SIM, "--sim-decode-seconds=0.05", "--sim-crash-above-running=19", "--sim-load-seconds=10")
    async with running(tmp_path, tp=1, sim=sim) as cluster:
        await send_bursts(cluster, "ab")
        await cluster.healthy("a", "b")
        urls = [cluster.url]
        if gateways == 2:
            urls.append((await cluster.spawn_gateway("gw2", "gw2"))[0])

        async def is_rising():
            return (await read_limit(cluster)).limit == 11  # one group tries 12, which two gateways can share

        async with clients(urls):
            await until(is_rising, 90, "the limit rises", every=1)
            await asyncio.sleep(3)
            error = (await watch(urls[-1], BAD_REQUEST, group="a")).error
            await asyncio.sleep(3)
        assert len(await cluster.faults()) == 4
        assert "was not sent again" in error["message"]


async def test_poison_below_a_load_limit_costs_one_engine(tmp_path):
    sim = (*SIM, f"--sim-crash-above-running={SAFE_LOAD}", "--sim-load-seconds=10")
    async with running(tmp_path, tp=1, sim=sim, pool=WAITING_POOL) as cluster:
        await send_bursts(cluster, "ab")
        await cluster.healthy("a", "b")
        assert (await read_limit(cluster)).limit == 10
        assert "was not sent again" in (await send_beside(cluster, BAD_REQUEST, 8))["message"]
        assert [fault.group for fault in await cluster.faults()] == ["a"] * 4


async def test_load_does_not_excuse_a_request_that_crashes_an_engine_after_its_refusal(tmp_path):
    """Nine others start in its first crash, so its first refusal is short. Its third crash would start a limit."""
    async with running(tmp_path, tp=1, sim=(*SLOW_PREFILL, "--sim-load-seconds=10"), pool=WAITING_POOL) as cluster:
        request = body([5] * 100 + [POISON])
        burst = [*(body([20 + number] * 100, 5) for number in range(9)), request]
        await asyncio.gather(*(watch(cluster.url, each, group="a") for each in burst))
        await cluster.healthy("a", "b")
        error = await send_beside(cluster, request, 9)
        assert error["type"] == "unavailable" and "is refused" in error["message"]
        await asyncio.sleep(UNPROVEN_REFUSAL_SECONDS + 5)
        assert (await send_beside(cluster, request, 9))["type"] == "poison"
        assert {fault.group for fault in await cluster.faults()} == {"a"}
        assert not await read_limit(cluster)
