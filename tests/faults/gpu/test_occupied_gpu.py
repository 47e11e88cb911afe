"""A process that came to a GPU while its engine served does not keep the group down after a crash."""

import pytest

from tests.support.clients.stream_client import body, watch
from tests.support.clusters.cluster import running
from tests.support.gpu.gpu_cluster import SPEC, wait_for_message, wait_for_sample, watching
from tests.support.gpu.gpus import FakeGpus

pytestmark = [pytest.mark.faults, pytest.mark.timeout(400)]


async def test_a_replica_that_has_run_starts_beside_another_process(tmp_path):
    gpus = FakeGpus(tmp_path)
    try:
        settings = {"gpus": {"a": [0], "peer": [2]}, **watching(tmp_path, gpus), **SPEC}
        async with running(tmp_path / "c", ["a", "peer"], tp=1, **settings) as cluster:
            first, _ = await cluster.ready("a", "peer")
            for index in (0, 1):
                gpus.nvml.gpu(index, owner=f"4000000 {3 << 30}")
            await wait_for_sample(cluster)
            await cluster.apply_groups(["new"], tp=1, sim=(), gpus={"new": [1]})
            await wait_for_message(cluster, "new", "is still using it")
            (await cluster.rank("a", 0)).kill()
            await wait_for_message(cluster, "a", "is still using it")
            await cluster.ready("a", above=first.generation, timeout=180)
            assert (await watch(cluster.url, body(tokens=5), group="a")).done
            assert any("no fault is known" in event.message for event in await cluster.events())
            assert not (await cluster.status("new")).launch
    finally:
        gpus.close()
