"""A request that hangs engines costs no more of them than one that crashes them."""

import asyncio
import contextlib

import pytest

from tests.faults.gateway.poison_requests import (
    BAD_REQUEST,
    POISON,
    SIM,
    send_with_retries,
    start_stream_whose_replay_crashes,
    wait_for_crashes,
)
from tests.simulation.poison import hang_in_next_prefill, hang_on_poison
from tests.support.clients.stream_client import Seen, body, until, watch
from tests.support.clusters.cluster import running

pytestmark = [pytest.mark.faults, pytest.mark.simulated, pytest.mark.timeout(240)]

HANG_SECONDS = 70  # more than a slice's timeout
SLICED_REQUEST = body([POISON] + [20] * 3000)  # in its first slice


def running_groups(folder, groups, *sim):
    health = {"hangSeconds": HANG_SECONDS, "warmup": False}
    return running(folder, tuple(groups), tp=1, sim=(*SIM, *sim), health=health, pool={"launchWaitSeconds": 200})


async def list_hung_groups(cluster, groups):
    """Wait until every hang has ended its launch."""
    await wait_for_crashes(cluster, 1)
    await cluster.healthy(*groups, timeout=HANG_SECONDS + 20)
    return [fault.group for fault in await cluster.faults()]


@pytest.mark.parametrize("request_", [BAD_REQUEST, SLICED_REQUEST], ids=["whole", "sliced"])
async def test_prompt_that_is_sent_once_hangs_one_engine(tmp_path, request_):
    hang_on_poison()
    async with running_groups(tmp_path, "ab", "--sim-prefill-rate=1000") as cluster:
        for group in "ab":  # a gateway slices nothing until it knows the prefill rate
            await watch(cluster.url, body([30] * 2000, 5), group=group)
        streams = {group: Seen() for group in "ab"}
        requests = (watch(cluster.url, body(tokens=200), seen, group=group) for group, seen in streams.items())
        bystanders = asyncio.gather(*requests)
        await until(lambda: all(seen.ids for seen in streams.values()), 30, "both groups are busy")
        error = (await watch(cluster.url, request_, timeout=200)).error
        assert (error["type"], error["retryable"]) == ("unavailable", True)
        assert [len(seen.ids) for seen in await bystanders] == [200, 200]
        assert len(await list_hung_groups(cluster, "ab")) == 1


async def test_retries_of_an_impatient_client_spare_the_last_group_and_are_refused(tmp_path):
    hang_on_poison()

    async def resend():
        while True:
            with contextlib.suppress(TimeoutError):
                return (await asyncio.wait_for(watch(cluster.url, BAD_REQUEST, timeout=200), 20)).error

    async with running_groups(tmp_path, "ab") as cluster:
        assert "is refused" in (await asyncio.wait_for(resend(), 200))["message"]
        first, second = await list_hung_groups(cluster, "ab")
        assert first == second


async def test_stream_that_hangs_engines_late_in_its_answer_is_bounded(tmp_path):
    hang_on_poison()
    async with running_groups(tmp_path, "abc", "--sim-poison-after=50") as cluster:
        for error_type, hangs in (("unavailable", 2), ("unavailable", 3), ("poison", 4), ("poison", 4)):
            assert (await watch(cluster.url, body([5, POISON, 6], 1000), timeout=200)).error["type"] == error_type
            assert len(await list_hung_groups(cluster, "abc")) == hangs


async def test_stream_that_hangs_the_target_of_a_drain_stays_on_its_source(tmp_path):
    hang_on_poison()
    async with running_groups(tmp_path, "abc") as cluster:
        stream = await start_stream_whose_replay_crashes(cluster, 1800)
        await cluster.cli("drain", "group/a", "--deadline=120s", "--detach", "--yes")
        assert len((await stream).ids) == 1800
        assert sum(group != "a" for group in await list_hung_groups(cluster, "bc")) == 1


async def test_innocent_request_of_a_hang_is_served_when_it_is_sent_again(tmp_path):
    async with running_groups(tmp_path, "ab") as cluster:
        hang_in_next_prefill(100)
        assert await send_with_retries(cluster.url, body([20] * 100)) is None
        assert len(await cluster.faults()) == 1


async def test_long_step_that_ends_leaves_no_suspect(tmp_path):
    async with running_groups(tmp_path, "ab", "--sim-prefill-rate=10", "--chunked-prefill-size=-1") as cluster:
        seen = Seen()
        stream = asyncio.create_task(watch(cluster.url, body([20] * 150, 400), seen))
        await until(lambda: len(seen.ids) > 40, 30, "it decodes")
        assert "stream.suspected" in cluster.log("gateway")
        assert not (await cluster.store.range(cluster.keys.poison_requests)).kvs
        assert (await stream).error is None


async def test_slow_request_whose_client_gives_up_is_never_refused(tmp_path):
    """Each step ends after its client has left, so the gateway has no stream on the engine when that recovers."""
    async with running_groups(tmp_path, "ab") as cluster:
        request = body([20] * 100)
        for _ in range(2):
            hang_in_next_prefill(100, seconds=15)
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(watch(cluster.url, request), 10)
            await asyncio.sleep(15)
        assert (await watch(cluster.url, request)).error is None


async def test_stream_that_left_a_stall_which_ended_also_leaves_a_hang(tmp_path):
    """Its first engine has been killed meanwhile, which does not make that stall a hang."""
    async with running_groups(tmp_path, "ab") as cluster:
        seen = Seen()
        stream = asyncio.create_task(watch(cluster.url, body(tokens=800), seen, group="a", timeout=200))
        await until(lambda: len(seen.ids) > 5, 30, "it decodes")
        hang_in_next_prefill(100, seconds=6)
        await watch(cluster.url, body([20] * 100, 2), group="a")
        await asyncio.sleep(10)
        (await cluster.rank("a", 0)).kill()
        await asyncio.sleep(5)
        await cluster.healthy("a", "b")
        hang_in_next_prefill(100)
        await watch(cluster.url, body([21] * 100, 2), group="b", timeout=200)
        assert (await stream).error is None


async def test_retry_of_a_stream_that_hung_two_engines_hangs_only_one_more(tmp_path):
    hang_on_poison()
    async with running_groups(tmp_path, "abcd", "--sim-poison-after=50") as cluster:
        for _ in range(3):
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(watch(cluster.url, body([5, POISON, 6], 1000)), 20)
        assert len(await list_hung_groups(cluster, "abcd")) == 3
