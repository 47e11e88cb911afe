"""On a GPU, a bad request ends its engine with an Xid. That counts against the request, unless the GPU is at fault."""

import asyncio
import sys

import pytest

from infctl.domain.gpu.findings.app_rules import BURST_SECONDS
from tests.faults.gateway.poison_requests import BAD_REQUEST, SIM, send_with_retries
from tests.simulation.gpus import CHECK_SECONDS, MMU_FAULT, Gpus
from tests.simulation.poison import hang_in_next_prefill
from tests.support.clients.stream_client import Seen, body, until, watch
from tests.support.clusters.cluster import running

pytestmark = [pytest.mark.faults, pytest.mark.simulated, pytest.mark.timeout(240)]

CONTAINED_MEMORY_ERROR = 94
GPU_LOST = 79


def running_on(gpus, folder, *sim):
    flags = "--config", str(gpus.write_config("n1"))
    sim = (*SIM, "--sim-load-seconds=20", *sim)
    return running(
        folder,
        tp=1,
        sim=sim,
        gpus={"a": [0], "b": [1]},
        daemon=flags,
        python=sys.executable,
        pool={"launchWaitSeconds": 200},
    )


@pytest.mark.parametrize("exit_seconds", [0, 5])
async def test_request_that_faults_on_a_gpu_spares_the_last_group_and_is_refused(tmp_path, exit_seconds):
    """The daemon may see the rank's exit first, or kill it for the Xid."""
    gpus = Gpus(tmp_path, per_host=2)
    gpus.log_poison(exit_seconds)
    async with running_on(gpus, tmp_path) as cluster:
        seen = Seen()
        bystander = asyncio.create_task(watch(cluster.url, body(tokens=200), seen, group="a"))
        await until(lambda: len(seen.ids) > 5, 30, "it decodes")
        assert await asyncio.wait_for(send_with_retries(cluster.url, BAD_REQUEST, "a"), 60) == "poison"
        await bystander
        assert (seen.error, len(seen.ids)) == (None, 200)
        await cluster.healthy("a", "b")
        assert [fault.group for fault in await cluster.faults()] == ["a", "a"]


@pytest.mark.parametrize(
    ("xids", "stall_seconds"),
    [([CONTAINED_MEMORY_ERROR], 1), ([CONTAINED_MEMORY_ERROR], 35), ([GPU_LOST], 35), ([MMU_FAULT, GPU_LOST], 1)],
)
async def test_hardware_fault_is_not_blamed_on_a_prefill(tmp_path, xids, stall_seconds):
    """After the longer stall, the request is a suspect already."""
    gpus = Gpus(tmp_path, per_host=2)
    async with running_on(gpus, tmp_path) as cluster:
        hang_in_next_prefill(100)
        request = asyncio.create_task(watch(cluster.url, body([20] * 100, 10), group="a", timeout=200))
        await asyncio.sleep(stall_seconds)
        rank = await cluster.rank("a", 0)
        for xid in xids:
            gpus.log_fault("n1", rank.pid, xid)
        seen = await asyncio.wait_for(request, 10)
        assert (seen.error, len(seen.ids)) == (None, 10)
        assert len(await cluster.faults()) == 1
        assert not (await cluster.store.range(cluster.keys.poison_requests)).kvs


async def test_gpu_that_fails_its_check_ends_the_refusal_of_a_request(tmp_path):
    """The check follows the second fault."""
    gpus = Gpus(tmp_path, per_host=2)
    async with running_on(gpus, tmp_path, "--sim-prefill-rate=10") as cluster:
        gpus.faulty.add("n1")
        request = body([20] * 30, 10)
        for error_type, seconds in (("unavailable", BURST_SECONDS), ("poison", 2 * CHECK_SECONDS)):
            answer = asyncio.create_task(watch(cluster.url, request, group="a"))
            await asyncio.sleep(1)
            gpus.log_fault("n1", (await cluster.rank("a", 0)).pid)
            assert (await answer).error["type"] == error_type
            await asyncio.sleep(seconds)
        assert (await watch(cluster.url, request)).error is None


async def test_faulty_gpu_clears_a_stream_that_was_being_moved_to_it(tmp_path):
    """The first Xid makes it a likely cause, which no other group would take."""
    gpus = Gpus(tmp_path, per_host=3)
    options = {"daemon": ("--config", str(gpus.write_config("n1"))), "gpus": {"a": [1], "b": [0], "c": [2]}}
    sim = ("--sim-prefill-rate=500", "--sim-decode-seconds=0.05")
    async with running(tmp_path, tuple("abc"), tp=1, sim=sim, **options) as cluster:
        seen = Seen()
        stream = asyncio.create_task(watch(cluster.url, body([20] * 5000, 500), seen, group="a", timeout=200))
        await until(lambda: len(seen.ids) > 5, 30, "it decodes")
        target = await cluster.rank("b", 0)
        move = asyncio.create_task(cluster.cli("migrate", f"stream/{seen.stream}", "--to=group/b", "--yes"))
        await asyncio.sleep(3)
        gpus.log_fault("n1", target.pid)
        await asyncio.sleep(3)
        assert (await cluster.store.range(cluster.keys.poison_requests)).kvs
        gpus.log_fault("n1", target.pid, GPU_LOST)
        await asyncio.sleep(5)
        assert not stream.done()
        (await cluster.rank("a", 0)).kill()
        await asyncio.gather(stream, move)
        assert (seen.error, len(seen.ids)) == (None, 500)


async def test_two_faults_end_no_further_launch_if_checks_are_off(tmp_path):
    """That is the default of `infctl serve`."""
    gpus = Gpus(tmp_path)
    gpus.log_poison()
    flags = "--config", str(gpus.write_config("n1", canary="off"))
    sim = (*SIM, "--sim-load-seconds=20")
    async with running(tmp_path, tp=1, sim=sim, gpus={"a": [0], "b": [0]}, daemon=flags) as cluster:
        assert (await watch(cluster.url, BAD_REQUEST, group="a")).error["retryable"]
        await asyncio.sleep(BURST_SECONDS + 1)
        assert (await watch(cluster.url, BAD_REQUEST)).error["type"] == "poison"
        await asyncio.sleep(40)
        assert [fault.group for fault in await cluster.faults()] == ["a", "a"]
        assert (await watch(cluster.url, body(tokens=4), group="a")).error is None


async def test_two_faults_do_not_keep_a_gpu_idle_that_cannot_be_checked(tmp_path):
    """This group names no interpreter for the check."""
    gpus = Gpus(tmp_path)
    gpus.log_poison()
    flags = "--config", str(gpus.write_config("n1", canary="auto"))
    sim = (*SIM, "--sim-load-seconds=20")
    async with running(tmp_path, ("a",), tp=1, sim=sim, gpus={"a": [0]}, daemon=flags) as cluster:
        assert (await watch(cluster.url, BAD_REQUEST)).error["retryable"]
        await asyncio.sleep(BURST_SECONDS + 1)
        assert (await watch(cluster.url, BAD_REQUEST)).error["type"] == "poison"
        await asyncio.sleep(40)
        assert (await watch(cluster.url, body(tokens=4))).error is None
        assert any("application faults" in event.message for event in await cluster.events("gpu.finding"))


@pytest.mark.parametrize("is_faulty", [False, True])
async def test_streams_wait_for_the_check_of_a_suspect_gpu(tmp_path, is_faulty):
    """They fail only once the GPU has failed it."""
    gpus = Gpus(tmp_path)
    gpus.log_poison()
    options = {"daemon": ("--config", str(gpus.write_config("n1"))), "python": sys.executable, "gpus": {"a": [0]}}
    sim = (*SIM, "--sim-load-seconds=20")
    async with running(tmp_path, ("a",), tp=1, sim=sim, pool={"launchWaitSeconds": 300}, **options) as cluster:
        await watch(cluster.url, BAD_REQUEST)
        await asyncio.sleep(BURST_SECONDS + 1)
        if is_faulty:
            gpus.faulty.add("n1")
        seen = Seen()
        bystander = asyncio.create_task(watch(cluster.url, body(tokens=200), seen, timeout=200))
        await until(lambda: len(seen.ids) > 5, 30, "it decodes")
        await watch(cluster.url, BAD_REQUEST)
        await bystander
        assert any("application faults" in event.message for event in await cluster.events("gpu.finding"))
        if is_faulty:
            assert "canary is open" in seen.error["message"]
        else:
            assert (seen.error, len(seen.ids)) == (None, 200)
