"""More of the controller's work under steady load, each on a cluster of its own. See `test_under_load`."""

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from infctl.client.local.plan import Engine, Layout, profile
from infctl.store.records.gateways import GatewayRecord, LaunchLoad
from tests.support.clients.steady_load import POOL, Operator
from tests.support.clients.stream_client import until
from tests.support.clusters.cluster import running
from tests.support.clusters.templated import templated
from tests.support.engines.real_engine import fast_start, need_sglang
from tests.support.gpu.gpu_cluster import watching
from tests.support.gpu.gpus import FakeGpus

pytestmark = [pytest.mark.faults, pytest.mark.timeout(1800)]


@pytest.fixture
async def operator(tmp_path: Path) -> AsyncIterator[Operator]:
    async with templated(tmp_path, nodes=2) as cluster:
        yield Operator(cluster)


async def attempts(operator: Operator, launch: str) -> int:
    record = await operator.cluster.read_record(operator.cluster.keys.gateway("gw1"), GatewayRecord)
    return record.launches.get(launch, LaunchLoad()).attempts


@pytest.mark.simulated
async def test_canary_answer_may_change_only_with_numerics(operator: Operator) -> None:
    await operator.start()
    operator.template["engineArgs"] = ["--sim-seed", "7"]
    operator.template["restart"] = {"firstDelaySeconds": 8, "maxDelaySeconds": 8}  # for the controller to see why
    assert "spec.canary.prompt" in await operator.roll_out(code=1)
    operator.template["engineArgs"] += ["--dtype", "float32"]
    await operator.roll_out()


@pytest.mark.simulated
async def test_a_spare_takes_over_while_the_controller_is_paused(operator: Operator) -> None:
    operator.spec |= {"replicas": 1, "spares": 1}
    operator.template["restart"] = {"firstDelaySeconds": 300, "maxDelaySeconds": 300}
    await operator.start()
    groups = await operator.cluster.settled()
    (spare,) = (await operator.cluster.pool_status()).roles["unified"].spares
    (active,) = groups.keys() - {spare}
    await operator.infctl("controller", "pause", "--yes")
    launch = (await operator.endpoints())[spare].launch
    async with operator.load() as load:
        assert await attempts(operator, launch) == 0
        (await operator.cluster.tree(active))[0].kill()
        await until(lambda: attempts(operator, launch), 60, "the spare serves")
    assert load.moved and await operator.launches() == {launch}


@pytest.mark.simulated
async def test_canaries_serve_and_wait_for_their_promotion(operator: Operator) -> None:
    operator.spec["rollout"] |= {"canary": 1, "autoPromote": False}
    await operator.start()
    before = await operator.launches()
    async with operator.load():
        operator.template["modelPath"] = operator.weights("second")
        await operator.apply()

        async def waits() -> bool:
            status = await operator.cluster.pool_status()
            return status is not None and status.state == "awaiting-promotion"

        await until(waits, 180, "the canary is healthy")
        (canary,) = await operator.launches() - before
        await until(lambda: attempts(operator, canary), 60, "the canary gets requests")
        assert await waits() and await operator.launches() - before == {canary}
        await operator.infctl("rollout", "promote", POOL, "--yes")
        await operator.infctl("rollout", "status", POOL)
    after = await operator.launches()
    assert len(after) == 2 and canary in after and not before & after


@pytest.mark.long
@pytest.mark.simulated
async def test_a_rollout_of_prefill_and_decode_groups(operator: Operator) -> None:
    role = {key: operator.spec.pop(key) for key in ("replicas", "template", "placement")}
    operator.spec |= {"prefill": {**role, "replicas": 1}, "decode": role}
    await operator.start()
    before = await operator.launches()
    async with operator.load():
        operator.template["engineArgs"] = ["--max-total-tokens", "123456"]
        await operator.roll_out()
        operator.template["modelPath"] = operator.weights("second")
        await operator.roll_out()
    assert sorted(endpoint.role for endpoint in (await operator.endpoints()).values()) == [
        "decode",
        "decode",
        "prefill",
    ]
    assert not before & await operator.launches()


@pytest.mark.simulated
async def test_autoscaling_follows_the_queue_up_and_down(operator: Operator) -> None:
    operator.template["maxRunning"] = 1
    operator.spec["autoscale"] = {"minReplicas": 2, "maxReplicas": 3, "scaleUpSeconds": 2, "scaleDownSeconds": 5}
    await operator.start()
    async with operator.load():
        await operator.until(lambda ready: len(ready) == 3, "a group is added")
    operator.streams = 0
    async with operator.load():
        await operator.until(lambda ready: len(ready) == 2, "it is removed again")


@pytest.mark.long
async def test_rollout_without_spare_gpu_and_held_gpu_replacement(tmp_path: Path) -> None:
    gpus = FakeGpus(tmp_path, count=3)
    try:
        async with running(tmp_path, (), **watching(tmp_path, gpus)) as cluster:
            operator = Operator(cluster)
            operator.spec["placement"] = {"gpus": ["0", "1"]}
            await operator.start()
            before = await operator.launches()
            async with operator.load():
                operator.template["engineArgs"] = ["--max-total-tokens", "123456"]
                rollout = asyncio.create_task(operator.roll_out())
                while not (await asyncio.wait([rollout], timeout=0.1))[0]:
                    states = [endpoint.state for endpoint in (await operator.endpoints()).values()]
                    assert len(states) <= 2 and "ready" in states
                await rollout
                rolled = await operator.launches()
                assert len(rolled) == 2 and not before & rolled

                operator.spec["placement"] = {}
                await operator.roll_out()
                gpus.kernel.xid(0, 79, "GPU has fallen off the bus.")
                await operator.until(lambda ready: len(ready) == 2 and {e.launch for e in ready} != rolled, "replaced")
                await operator.infctl("rollout", "status", POOL)
            assert len(rolled & await operator.launches()) == 1
    finally:
        gpus.close()


@pytest.mark.long
@pytest.mark.sglang
async def test_a_rollout_of_arguments_on_sglang(tmp_path: Path) -> None:
    need_sglang()
    engine = profile(Engine.SGLANG, Layout(tmp_path))
    async with templated(tmp_path, nodes=1) as cluster:
        operator = Operator(cluster, tokens=200, streams=4)
        arguments = [*engine.args, "--dtype", "float32"]
        operator.template |= {
            "engine": "sglang",
            "python": engine.python,
            "modelPath": engine.model_path,
            "engineArgs": arguments,
            "env": engine.env | fast_start(),
        }
        await operator.start()
        before = await operator.launches()
        async with operator.load():
            arguments += ["--chunked-prefill-size", "1024"]
            await operator.roll_out()
        assert not before & await operator.launches()
        for group in await operator.endpoints():
            assert "--chunked-prefill-size" in (await cluster.tree(group))[0].cmdline()
