"""What rollouts, placement and scaling make of failing templates, bad hosts and bursts, with default settings."""

from __future__ import annotations

import asyncio
import contextlib
import json
import sys
from pathlib import Path

import aiohttp
import pytest

from infctl.adapters.free_port import free_port
from infctl_daemon.engine.sim.model import write_model
from tests.support.cluster import running
from tests.support.gpu_cluster import gpu_at, watching
from tests.support.gpus import FakeGpus
from tests.support.steady_load import POOL, Operator
from tests.support.stream_client import body, until, watch
from tests.support.templated import templated

pytestmark = [pytest.mark.faults, pytest.mark.timeout(900)]
ANSWERS_500 = ["--sim-fault", "wire:do=http_500,count=100000"]


@pytest.fixture
async def operator(tmp_path, request):
    async with templated(tmp_path, nodes=getattr(request, "param", 1)) as cluster:
        operator = Operator(cluster)
        operator.spec["rollout"] = {}
        yield operator


@contextlib.asynccontextmanager
async def traffic(operator, request, *, every, at_once=1):
    """Send `request` regularly, whether or not earlier ones have ended. Yields the responses."""
    responses = []
    await operator.cluster.settled()

    async def send():
        responses.append(await watch(operator.cluster.url, request, timeout=600))

    async def keep_sending():
        while True:
            for _ in range(at_once):
                tasks.create_task(send())
            await asyncio.sleep(every)

    async with asyncio.TaskGroup() as tasks:
        sender = tasks.create_task(keep_sending())
        yield responses
        sender.cancel()


def errors(responses):
    assert responses
    return [(response.status, response.error) for response in responses if response.error or not response.done]


async def pool_phase(operator):
    return json.loads(await operator.infctl("get", "pools", "-o", "json"))["items"][0]["status"]["phase"]


async def test_a_failing_canary_is_reverted_although_the_old_groups_have_the_prompt_cached(operator):
    write_model(Path(operator.template["modelPath"]), context=16384)
    operator.spec["rollout"] = {"canary": 1}
    await operator.roll_out()
    before = await operator.launches()
    async with traffic(operator, body([20 + n % 100 for n in range(8000)], 5), every=0.5) as responses:
        operator.template["engineArgs"] = ANSWERS_500
        output = await operator.roll_out(code=1)
    assert "the new groups fail 100% of their requests" in output
    assert "evidence of one minute: new groups: 0 requests" in output
    assert errors(responses) == []
    assert await operator.launches() == before


async def test_an_idle_pool_is_judged_by_probes(operator):
    operator.spec["replicas"] = 1
    await operator.roll_out()
    operator.template["engineArgs"] = ANSWERS_500
    assert "the new groups fail 100% of their requests" in await operator.roll_out(code=1)
    operator.template["engineArgs"] = ["--max-total-tokens", "123456"]
    assert " probes, 0 failed" in await operator.roll_out()


@pytest.mark.long
@pytest.mark.parametrize("is_idle", [False, True])
async def test_a_slow_template_is_reverted_before_an_old_group_leaves(operator, is_idle):
    await operator.roll_out()
    before = await operator.launches()
    async with contextlib.nullcontext() if is_idle else traffic(operator, body(tokens=300), every=0.25):
        operator.template["engineArgs"] = ["--sim-decode-seconds", "0.25"]
        assert "the inter-token latency of the new groups" in await operator.roll_out(code=1)
    assert await operator.launches() == before


async def test_failures_after_the_rollout_end_readiness_and_revert(operator):
    operator.spec["replicas"] = 1
    await operator.roll_out()
    port = free_port()
    operator.template["engineArgs"] = ["--sim-admin-port", str(port)]
    await operator.roll_out()
    await operator.infctl("controller", "pause", "--yes")  # or the pool may recover before we look
    async with aiohttp.ClientSession(raise_for_status=True) as http:
        await http.post(f"http://127.0.0.1:{port}/fault", json={"kind": "wire", "do": "http_500", "count": 100000})

    async def is_not_ready():
        return await pool_phase(operator) == "NotReady"

    async with traffic(operator, body(tokens=3), every=0.5):
        await until(is_not_ready, 120, "the pool is not ready", every=2)
        assert "Requests fail on tiny-1" in await operator.infctl("describe", POOL)
        await operator.infctl("controller", "resume", "--yes")
        await operator.cluster.settled("reverted")
    assert errors([await watch(operator.cluster.url, body(tokens=3))]) == []
    assert await pool_phase(operator) == "Ready"


@pytest.mark.parametrize("operator", [2], indirect=True)
async def test_a_rollout_goes_around_a_host_whose_engines_exit(operator, tmp_path):
    await operator.roll_out()
    python = tmp_path / "python"
    python.write_text(f'#!/bin/sh\ngrep -qzx n1 /proc/$PPID/cmdline && exit 1\nexec {sys.executable} "$@"\n')
    python.chmod(0o755)
    operator.template["python"] = str(python)
    await operator.roll_out()
    assert [endpoint.node for endpoint in (await operator.endpoints()).values()] == ["n2", "n2"]
    assert "Avoids node/n1" in await operator.infctl("describe", POOL)


async def test_groups_avoid_a_gpu_that_another_program_holds(tmp_path):
    with contextlib.closing(FakeGpus(tmp_path, count=4)) as gpus:
        gpus.nvml.gpu(0, owner=f"4242 {60 << 30}")
        async with running(tmp_path, (), **watching(tmp_path, gpus)) as cluster:
            operator = Operator(cluster)
            held = await until(lambda: gpu_at(cluster, 0), 60, "the node reports its GPUs")
            operator.spec["placement"] = {"gpuModel": held.model, "minGpuMemory": "16GiB"}
            await operator.roll_out()
            assert sorted(await operator.endpoints()) == ["tiny-0", "tiny-1"]
            assert (await gpu_at(cluster, 0)).groups == []


async def test_bursts_scale_up(operator):
    operator.template |= {"maxRunning": 4, "maxQueued": 8}
    operator.spec["autoscale"] = {"minReplicas": 2, "maxReplicas": 3}
    await operator.roll_out()
    async with traffic(operator, body(tokens=12), every=15, at_once=80):
        await operator.until(lambda ready: len(ready) == 3, "a group is added")
