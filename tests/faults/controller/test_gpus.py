"""The controller places groups on the GPUs that a real daemon reports, and moves them off a faulty one."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support.cluster import running
from tests.support.etcd import BINARIES
from tests.support.gpu_cluster import gpus_of, watching
from tests.support.gpus import FakeGpus
from tests.support.steady_load import Operator
from tests.support.stream_client import until

pytestmark = [pytest.mark.long, pytest.mark.faults, pytest.mark.skipif(not BINARIES, reason="no etcd on this machine")]


async def test_a_rollout_without_a_spare_gpu_and_a_replacement_after_an_xid(tmp_path: Path) -> None:
    fake = FakeGpus(tmp_path, count=3)
    try:
        async with running(tmp_path / "c", ["own"], tp=1, gpus={"own": [2]}, **watching(tmp_path, fake)) as cluster:
            operator = Operator(cluster)
            operator.spec["placement"] = {}

            async def serving() -> list[int]:
                ready = [name for name in ("tiny-0", "tiny-1", "tiny-2") if await cluster.endpoint(name)]
                return [gpu.index for gpu in await gpus_of(cluster) for name in gpu.groups if name in ready]

            async def serves_on(*indexes: int) -> None:
                async def placed() -> bool:
                    return sorted(await serving()) == list(indexes)

                await until(placed, 180, f"replicas serve on GPUs {indexes}", every=0.2)
                await operator.infctl("rollout", "status", "pool/tiny")

            for arguments in ([], ["--sim-decode-seconds", "0.01"]):
                operator.template["engineArgs"] = arguments
                await operator.roll_out()
                await serves_on(0, 1)
            assert len(await cluster.events("group.created")) == 4

            await operator.infctl("delete", "group/own", "--force", "--confirm", "own")
            fake.kernel.xid(0, 79, "GPU has fallen off the bus.")
            await serves_on(1, 2)
    finally:
        fake.close()
