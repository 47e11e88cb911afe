"""What rollouts, placement and scaling make of failing templates, bad hosts and bursts, with default settings."""

import asyncio
import contextlib
import json
import re
import shlex
import sys
from pathlib import Path
from random import Random

import aiohttp
import pytest

from infctl.adapters.free_port import free_port
from infctl.domain.operations.planner.regression import FAILING_FOR
from infctl_daemon.engine.sim.model import write_model
from tests.faults.gateway.poison_requests import POISON
from tests.support.clients.steady_load import POOL, Operator
from tests.support.clients.stream_client import body, until, watch
from tests.support.clusters.cluster import running
from tests.support.clusters.templated import templated
from tests.support.gpu.gpu_cluster import gpu_at, watching
from tests.support.gpu.gpus import FakeGpus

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
    """Send `request`, or what it returns, regularly, whether or not earlier ones have ended. Yields the responses."""
    responses = []
    await operator.cluster.settled()

    async def send():
        responses.append(await watch(operator.cluster.url, request() if callable(request) else request, timeout=600))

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


@pytest.mark.simulated
async def test_failing_canary_reverts_despite_cached_prompt(operator):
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


@pytest.mark.simulated
async def test_an_idle_pool_is_judged_by_probes(operator):
    operator.spec["replicas"] = 1
    await operator.roll_out()
    operator.template["engineArgs"] = ANSWERS_500
    assert "the new groups fail 100% of their requests" in await operator.roll_out(code=1)
    operator.template["engineArgs"] = ["--max-total-tokens", "123456"]
    assert " probes, 0 failed" in await operator.roll_out()


@pytest.mark.simulated
@pytest.mark.parametrize("is_idle", [pytest.param(False, marks=pytest.mark.long), True])
async def test_a_slow_template_is_reverted_before_an_old_group_leaves(operator, is_idle):
    await operator.roll_out()
    before = await operator.launches()
    async with contextlib.nullcontext() if is_idle else traffic(operator, body(tokens=300), every=0.25):
        operator.template["engineArgs"] = ["--sim-decode-seconds", "0.25"]
        assert "the inter-token latency of the new groups" in await operator.roll_out(code=1)
    assert await operator.launches() == before


@pytest.mark.simulated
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
    operator.spec["autoscale"] = {"minReplicas": 2, "maxReplicas": 4}
    await operator.roll_out()
    request = body(tokens=80)  # long enough that part of a burst would wait beyond queueSeconds
    async with traffic(operator, request, every=15, at_once=40) as responses:
        await operator.until(lambda ready: len(ready) == 4, "groups are added")
    assert errors(responses), "two groups refuse part of a burst"
    await operator.cluster.settled()
    assert errors(await asyncio.gather(*(watch(operator.cluster.url, request, timeout=600) for _ in range(40)))) == []


@pytest.mark.simulated
async def test_poison_prompts_do_not_revert_a_rollout(operator):
    operator.template["engineArgs"] = ["--sim-poison-token", str(POISON)]
    await operator.roll_out()
    operator.template["maxQueued"] = 65
    await operator.roll_out()
    async with traffic(operator, body(tokens=3), every=0.5):
        for expected in ("unavailable", "poison", "poison"):
            response = await watch(operator.cluster.url, body([5, POISON, 6]), timeout=200)
            assert response.error["type"] == expected
            await operator.until(lambda ready: len(ready) >= 2, "the engines are back")
        await asyncio.sleep(2 * FAILING_FOR)
    assert (await operator.cluster.pool_status()).history[0].state == "complete"


@pytest.mark.simulated
async def test_template_that_every_client_crashes_is_reverted_late(operator):
    await operator.roll_out()
    operator.template["engineArgs"] = ["--sim-poison-token", str(POISON)]
    await operator.roll_out()
    random = Random(1)

    def make_request():  # one request that is sent again and again would be refused as poison instead
        return body([5, POISON, *random.choices(range(20, 70), k=4)], 3)

    async with traffic(operator, make_request, every=2):
        await operator.cluster.settled("reverted", timeout=400)
    assert errors([await watch(operator.cluster.url, make_request())]) == []


@contextlib.asynccontextmanager
async def agents(operator, count):
    """Run conversations of 120,000 tokens that grow by 870 a step. Yields the responses, once all are cached."""
    responses = []
    stopping = asyncio.Event()
    await operator.cluster.settled()

    async def converse(random):
        prompt = random.choices(range(20, 120), k=120_000)
        while not stopping.is_set():
            responses.append(response := await watch(operator.cluster.url, body(prompt, 250), timeout=600))
            prompt += response.ids + random.choices(range(20, 120), k=870)
            await asyncio.sleep(1)

    async with asyncio.TaskGroup() as tasks:
        for seed in range(count):
            tasks.create_task(converse(Random(seed)))
        await until(lambda: len(responses) >= 2 * count, 600, "the conversations are cached", every=1)
        yield responses
        stopping.set()


@pytest.mark.long
@pytest.mark.timeout(2400)
@pytest.mark.parametrize("is_good", [True, False], ids=["good", "three times slower"])
async def test_rollout_under_agent_traffic(operator, is_good):
    write_model(Path(operator.template["modelPath"]), context=400_000)
    for key in ("drain", "restart", "health"):
        del operator.template[key]
    operator.template["engineArgs"] = ["--max-total-tokens", "3000000"]
    await operator.roll_out()
    before = await operator.launches()
    async with agents(operator, 6) as responses:
        operator.template["engineArgs"] += ["--sim-decode-seconds", "0.05" if is_good else "0.15"]
        await operator.apply()
        await operator.cluster.settled("complete" if is_good else "reverted", timeout=1800)
    assert errors(responses) == []
    assert await operator.launches() & before == (set() if is_good else before)


@pytest.mark.long
async def test_hinted_drain_makes_room(tmp_path):
    with contextlib.closing(FakeGpus(tmp_path, count=3)) as gpus:
        async with running(tmp_path, (), **watching(tmp_path, gpus)) as cluster:
            operator = Operator(cluster)
            operator.spec |= {"replicas": 1, "placement": {}}
            late = {**operator.spec, "model": "late", "template": dict(operator.template), "placement": {"gpus": ["0"]}}
            operator.template["tensorParallel"] = 2
            await operator.roll_out()
            before = await operator.launches()
            document = {"apiVersion": "infctl/v1", "kind": "Pool", "metadata": {"name": "late"}, "spec": late}
            (tmp_path / "late.yaml").write_text(json.dumps(document))
            await operator.infctl("apply", "-f", str(tmp_path / "late.yaml"), "--yes")

            async def find_command():
                return re.search(r"`infctl\s+(drain[^`]+)`", await operator.infctl("describe", "pool/late"))

            command = await until(find_command, 120, "the status names a command", every=2)
            assert await operator.launches() == before
            await operator.infctl(*shlex.split(command[1]), "--yes")
            await operator.until(lambda ready: {group.pool for group in ready} == {"tiny", "late"}, "both pools serve")
