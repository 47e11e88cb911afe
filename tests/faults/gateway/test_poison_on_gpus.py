"""On a GPU, a bad request ends its engine with an Xid. That counts against the request, unless the GPU is at fault."""

import asyncio

import pytest

from tests.faults.gateway.test_poison import BAD_REQUEST, SIM, send_with_retries
from tests.simulation.gpus import Gpus
from tests.support.clients.stream_client import Seen, body, until, watch
from tests.support.clusters.cluster import running

pytestmark = [pytest.mark.faults, pytest.mark.simulated, pytest.mark.timeout(240)]

CONTAINED_MEMORY_ERROR = 94
GPU_LOST = 79


def running_on(gpus, folder, *sim):
    flags = "--config", str(gpus.write_config("n1"))
    sim = (*SIM, "--sim-load-seconds=20", *sim)
    return running(folder, tp=1, sim=sim, gpus={"a": [0], "b": [1]}, daemon=flags, pool={"launchWaitSeconds": 200})


@pytest.mark.parametrize(("exit_seconds", "cause"), [(0, "process-exited"), (5, "xid")])
async def test_request_that_faults_on_a_gpu_spares_the_last_group_and_is_refused(tmp_path, exit_seconds, cause):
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
        assert [(fault.group, fault.reason) for fault in await cluster.faults()] == [("a", cause)] * 2


@pytest.mark.parametrize("xid", [CONTAINED_MEMORY_ERROR, GPU_LOST])
async def test_hardware_fault_is_not_blamed_on_a_prefill(tmp_path, xid):
    gpus = Gpus(tmp_path, per_host=2)
    async with running_on(gpus, tmp_path, "--sim-prefill-rate=10") as cluster:
        request = asyncio.create_task(watch(cluster.url, body([20] * 30, 10), group="a"))
        await asyncio.sleep(1)
        gpus.log_fault("n1", (await cluster.rank("a", 0)).pid, xid)
        seen = await request
        assert (seen.error, len(seen.ids)) == (None, 10)
        assert len(await cluster.faults()) == 1
        assert not (await cluster.store.range(cluster.keys.poison_requests)).kvs
