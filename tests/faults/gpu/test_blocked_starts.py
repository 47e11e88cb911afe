"""A group whose GPUs are unusable reports why it waits, and starts once the cause is gone."""

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import pytest
import pytest_asyncio

from infctl.adapters import weight_cache
from infctl.adapters.weight_cache import MODULE
from infctl.client.local.host import sample_gpus
from tests.support.clients.stream_client import until
from tests.support.clusters.cluster import Cluster, running
from tests.support.clusters.standby import process_tree, wait_gone, wait_standby
from tests.support.gpu import nvml
from tests.support.gpu.gpu_cluster import (
    FAST,
    SPEC,
    apply_on_gpus,
    extra_group,
    gpu_is,
    wait_for_message,
    wait_for_sample,
    watching,
)
from tests.support.gpu.gpus import FakeGpus

pytestmark = [pytest.mark.faults, pytest.mark.asyncio(loop_scope="module"), pytest.mark.timeout(240)]


@pytest.fixture(scope="module")
def gpus(tmp_path_factory: pytest.TempPathFactory) -> Any:
    fake = FakeGpus(tmp_path_factory.mktemp("gpus"), count=8)
    yield fake
    fake.close()


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def cluster(tmp_path_factory: pytest.TempPathFactory, gpus: FakeGpus) -> AsyncIterator[Cluster]:
    folder = tmp_path_factory.mktemp("cluster")
    async with running(folder, sim=FAST, gpus={"a": [0, 1], "b": [2, 3]}, **watching(folder, gpus), **SPEC) as started:
        yield started


async def test_foreign_process_blocks_start(cluster: Cluster, gpus: FakeGpus) -> None:
    gpus.nvml.gpu(4, owner=f"4242 {3 << 30}")
    await wait_for_sample(cluster)
    async with extra_group(cluster, "c", 4):
        message = await wait_for_message(cluster, "c", "waiting for node/n1", "GPU 4", "4242", "3.0 GiB")
        assert await cluster.endpoint("c") is None, message
        gpus.nvml.gpu(4, owner="")
        await cluster.ready("c")
        assert (await cluster.rank("c", 0)).is_running()


async def test_unknown_gpu_blocks_start(cluster: Cluster) -> None:
    wrong = "GPU-deadbeef-0000-0000-0000-000000000000"
    async with extra_group(cluster, "c", wrong):
        await wait_for_message(cluster, "c", wrong, "is not on this host", "GPU-00000000-0000-0000-0000-000000000005")
        assert await cluster.endpoint("c") is None
        await apply_on_gpus(cluster, "c", ["GPU-00000000-0000-0000-0000-000000000005"])
        await cluster.ready("c")


async def test_pending_recovery_action_blocks_start(cluster: Cluster, gpus: FakeGpus) -> None:
    gpus.nvml.gpu(6, action=1)
    await gpu_is(cluster, 6, "reset")
    async with extra_group(cluster, "c", 6):
        await wait_for_message(cluster, "c", "GPU 6", "recovery action 1")
        gpus.nvml.gpu(6, action=0)
        await cluster.ready("c")
        assert (await gpu_is(cluster, 6, "ok")).held is False


async def test_without_any_gpu_a_group_does_not_start_and_says_so(cluster: Cluster, gpus: FakeGpus) -> None:
    before = await cluster.ready("a", "b")
    gpus.nvml.configure(count=0)
    await wait_for_sample(cluster)
    async with extra_group(cluster, "c", 4):
        await wait_for_message(cluster, "c", "reports no GPU on this host")
        gpus.nvml.configure(count=8)
        await cluster.ready("c")
    assert [endpoint.launch for endpoint in await cluster.ready("a", "b")] == [endpoint.launch for endpoint in before]


async def test_weight_cache_daemon_blocks_only_other_groups(cluster: Cluster, gpus: FakeGpus) -> None:
    daemon = await asyncio.create_subprocess_exec("sh", "-c", "read line", MODULE, stdin=asyncio.subprocess.PIPE)
    try:
        gpus.nvml.gpu(4, owner=f"{daemon.pid} {30 << 30}")
        await wait_for_sample(cluster)
        async with extra_group(cluster, "c", 4):
            await wait_for_message(cluster, "c", str(daemon.pid), "still using it")
            await cluster.apply_groups(["c"], tp=1, sim=["--weight-cache-mode", "client"], gpus={"c": [4]})
            await cluster.ready("c")
    finally:
        gpus.nvml.gpu(4, owner="")
        await daemon.communicate(b"\n")


async def test_standby_is_not_foreign_and_ends_for_a_reset(cluster: Cluster, gpus: FakeGpus) -> None:
    await cluster.apply_groups(["d"], tp=1, sim=FAST, gpus={"d": [7]}, standby=True)
    (endpoint,) = await cluster.ready("d")
    standby = await wait_standby(cluster, "d")
    for in_container in (False, True):
        pid = 4_000_000 if in_container else process_tree(standby)[-1].pid
        gpus.nvml.gpu(7, owner=f"{pid} {3 << 30}")
        await wait_for_sample(cluster)
        (await cluster.rank("d", 0)).kill()
        (endpoint,) = await cluster.ready("d", above=endpoint.generation)
        assert endpoint.launch == standby.launch
        standby = await wait_standby(cluster, "d", after=standby)

    processes = process_tree(await wait_standby(cluster, "d"))
    gpus.nvml.gpu(7, action=1, owner="")
    await gpu_is(cluster, 7, "reset")
    await wait_gone(processes)


async def test_a_weight_cache_in_a_container_is_recognised_by_its_open_device(tmp_path, monkeypatch):
    scenario = nvml.Scenario(tmp_path, count=1)
    scenario.gpu(0, owner=f"4000000 {30 << 30}")
    for name, value in (scenario.env | {"LD_LIBRARY_PATH": str(nvml.library().parent)}).items():
        monkeypatch.setenv(name, value)
    monkeypatch.setattr(weight_cache, "GPU_DEVICES", str(tmp_path / "nvidia"))
    sample = sample_gpus()
    assert not weight_cache.find_daemons(sample)
    with open(tmp_path / "nvidia0", "w") as device:
        argv = ("sh", "-c", "read line", MODULE)
        daemon = await asyncio.create_subprocess_exec(*argv, stdin=asyncio.subprocess.PIPE, stdout=device)
    try:
        await until(lambda: weight_cache.find_daemons(sample) == {4_000_000}, 10, "the daemon is found")
    finally:
        await daemon.communicate(b"\n")
