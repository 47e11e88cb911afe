"""No replay, drain or half of a pair carries a request that crashes engines from one to the next."""

import asyncio
import contextlib
import signal

import psutil
import pytest

from infctl.domain.routing.blame.poison import UNPROVEN_REFUSAL_SECONDS
from tests.faults.gateway.poison_requests import (
    BAD_REQUEST,
    SIM,
    start_stream_whose_replay_crashes,
    wait_for_crashes,
)
from tests.support.clients.stream_client import Seen, body, until, watch
from tests.support.clusters.cluster import running

pytestmark = [pytest.mark.faults, pytest.mark.simulated, pytest.mark.timeout(240)]

SLOW_LOAD = (*SIM, "--sim-load-seconds=30")


async def count_crashes(cluster):
    return sum(fault.reason == "process-exited" and fault.group != "a" for fault in await cluster.faults())


async def test_replay_that_crashes_its_target_spares_the_last_group(tmp_path):
    async with running(tmp_path, tuple("abc"), tp=1, sim=SLOW_LOAD) as cluster:
        stream = await start_stream_whose_replay_crashes(cluster, 1500)
        (await cluster.rank("a", 0)).kill()
        assert "was not sent again" in (await stream).error["message"]
        assert (await watch(cluster.url, body(tokens=4))).error is None
        assert await count_crashes(cluster) == 1


@pytest.mark.parametrize(("deadline", "finishes"), [("5s", False), ("60s", True)])
async def test_stream_that_crashes_the_target_of_a_drain_stays_on_its_source(tmp_path, deadline, finishes):
    async with running(tmp_path, tuple("abcd"), tp=1, sim=SLOW_LOAD) as cluster:
        stream = await start_stream_whose_replay_crashes(cluster, 600)
        await cluster.cli("drain", "group/a", f"--deadline={deadline}", "--detach", "--yes")
        seen = await stream
        assert len(seen.ids) == 600 if finishes else seen.error["retryable"]
        assert await count_crashes(cluster) == 1


async def test_poison_costs_one_prefill_group_although_its_decode_group_aborts_at_once(tmp_path):
    async with running(tmp_path, groups=()) as cluster:
        sim = ("--sim-load-seconds=10", "--sim-lost-prefill-seconds=0.1")
        await cluster.apply_groups(("p1", "p2", "p3"), tp=1, sim=(*sim, *SIM), role="prefill")
        await cluster.apply_groups(("d1",), tp=1, sim=sim, role="decode")
        await cluster.ready("p1", "p2", "p3", "d1", timeout=90)
        assert "was not sent again" in (await watch(cluster.url, BAD_REQUEST)).error["message"]
        await asyncio.sleep(3)
        assert await count_crashes(cluster) == 1


async def test_request_is_blamed_although_its_client_leaves_while_the_prefill_group_dies(tmp_path):
    async with running(tmp_path, groups=()) as cluster:
        sim = ("--sim-prefill-rate=500", "--sim-keep-no-prefix")
        await cluster.apply_groups(("p1",), tp=1, sim=sim, role="prefill")
        await cluster.apply_groups(("d1",), tp=1, sim=sim, role="decode")
        request = body([20] * 300, 5)
        for crashes in (1, 2):
            await cluster.ready("p1", "d1", timeout=90)
            await asyncio.sleep(10)  # the pair passes its canary
            rank = await cluster.rank("p1", 0)
            client = asyncio.create_task(watch(cluster.url, request))
            await asyncio.sleep(0.2)
            rank.suspend()
            client.cancel()
            await asyncio.sleep(3)
            rank.send_signal(signal.SIGSEGV)
            with contextlib.suppress(psutil.NoSuchProcess):
                rank.resume()
            await wait_for_crashes(cluster, crashes)
        await asyncio.sleep(20)
        error = (await watch(cluster.url, request)).error
        assert error and error["type"] == "poison"


@pytest.mark.timeout(900)
async def test_one_attempt_that_loses_both_halves_of_a_pair_is_not_taken_for_proof(tmp_path):
    """A decode group can crash on the abort that follows the loss of its prefill group."""
    async with running(tmp_path, groups=()) as cluster:
        sim = ("--sim-prefill-rate=500", "--sim-keep-no-prefix")
        await cluster.apply_groups(("p1",), tp=1, sim=sim, role="prefill")
        await cluster.apply_groups(("d1",), tp=1, sim=sim, role="decode")
        await cluster.ready("p1", "d1", timeout=90)
        await asyncio.sleep(10)  # the pair passes its canary
        request = body([20] * 900, 5)
        first_try = asyncio.create_task(watch(cluster.url, request))
        for group in ("p1", "d1"):
            await asyncio.sleep(0.3)
            (await cluster.rank(group, 0)).send_signal(signal.SIGSEGV)
        assert (await first_try).error["retryable"]
        await asyncio.sleep(30)
        assert (await watch(cluster.url, request)).error["type"] == "unavailable"
        await asyncio.sleep(UNPROVEN_REFUSAL_SECONDS)
        assert (await watch(cluster.url, request)).error is None


async def test_migrate_that_finds_no_target_does_not_let_the_drain_try_again(tmp_path):
    async with running(tmp_path, tuple("abcd"), tp=1, sim=SLOW_LOAD) as cluster:
        seen = Seen()
        stream = await start_stream_whose_replay_crashes(cluster, 600, seen)
        await cluster.cli("drain", "group/a", "--deadline=60s", "--detach", "--yes")
        (fault,) = await until(cluster.faults, 30, "the target crashes")
        await asyncio.sleep(2)
        _, output, _ = await cluster.cli("migrate", f"stream/{seen.stream}", f"--to=group/{fault.group}", "--yes")
        assert "no-other-worker" in output
        assert len((await stream).ids) == 600
        assert await count_crashes(cluster) == 1
