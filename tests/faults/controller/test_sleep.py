"""Two deployed models share room for one replica. Each test continues where the one before has ended."""

import asyncio
import hashlib
import json
import signal
import time

import pytest
import pytest_asyncio

from infctl.domain.operations.planner.sleep import FIRST_BACKOFF_SECONDS
from infctl_daemon.gateway.server.launch_queue import UNKNOWN_SECONDS
from tests.support.clients.stream_client import until
from tests.support.clusters.cluster import BIN
from tests.support.clusters.lenient_timers import SHORT_LEASE
from tests.support.clusters.sleeping_models import ask, assert_served, call, deploy, state_of, wait_for_state
from tests.support.clusters.templated import templated
from tests.support.doctor import wait_until_clean

pytestmark = [pytest.mark.faults, pytest.mark.asyncio(loop_scope="module"), pytest.mark.timeout(600)]


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def cluster(tmp_path_factory):
    """The leader has no groups."""
    folder = tmp_path_factory.mktemp("sleep")
    keys = [{"name": "all"}, {"name": "narrow", "models": ["b"]}]
    keys = [key | {"sha256": hashlib.sha256(key["name"].encode()).hexdigest()} for key in keys]
    (folder / "keys.yaml").write_text(json.dumps({"keys": keys}))
    config = {"limits": SHORT_LEASE, "workers": 2, "keysFile": str(folder / "keys.yaml")}
    (folder / "workers.yaml").write_text(json.dumps(config))
    gateway = (str(BIN / "infctl-gateway"), "--config", str(folder / "workers.yaml"))
    async with templated(folder, limits=SHORT_LEASE, gateway=gateway) as cluster:
        await cluster.cli("cordon", f"node/{await cluster.leader()}")
        yield cluster


async def test_an_idle_pool_sleeps_and_only_a_request_wakes_it(cluster):
    assert "Bearer $INFCTL_API_KEY" in await deploy(cluster, "a", "--min", "0", "--idle", "2s", "--min-stay", "1s")

    async def is_empty():
        return not await cluster.groups()

    await until(is_empty, 90, "no group is left")
    for path in ("/ready", "/health", "/health_generate"):
        assert (await call(cluster, path))[0] == 200
    for path in ("/metrics", "/model_info", "/server_info"):
        await call(cluster, path)
    (card,) = json.loads((await call(cluster, "/v1/models"))[1])["data"]
    assert card["id"] == "a" and card["max_model_len"]
    assert (await ask(cluster, "a", key="wrong"))[0] == 401
    assert (await ask(cluster, "a", key="narrow"))[0] == 404
    await wait_until_clean(cluster, allow=["cordoned"])
    assert "Sleeping" in (await cluster.cli("get", "pools"))[1]
    await deploy(cluster, "a", "--idle", "1h")
    assert await state_of(cluster, "a") == "asleep"
    await assert_served(cluster, "a")


async def test_steady_traffic_starves_no_other_model_even_if_the_leader_dies(cluster):
    await deploy(cluster, "b", "--min", "0", "--min-stay", "1s")
    assert list(await cluster.groups()) == ["b-0"]

    async def keep_asking(tokens):
        while not other.done():
            await assert_served(cluster, "b", tokens)

    async def ask_other():
        await asyncio.sleep(2.5)  # until the gateway has reported the traffic
        await assert_served(cluster, "a")

    async with asyncio.TaskGroup() as tasks:
        other = tasks.create_task(ask_other())
        for tokens in (300, 410):
            tasks.create_task(keep_asking(tokens))
        await wait_for_state(cluster, "b", "yielding")
        cluster.daemons[await cluster.leader()].signal(signal.SIGKILL)
    assert list(await cluster.groups()) == ["b-0"]


async def test_a_request_that_cannot_be_served_in_time_is_refused(cluster):
    await deploy(cluster, "b", "--min-stay", "30m", "--idle", "1h")
    status, text = await ask(cluster, "a", **{"x-infctl-deadline": "600"})
    assert status == 503 and "minimum stay of pool/b" in text
    await deploy(cluster, "b", "--replicas", "1")
    status, text = await ask(cluster, "a")
    assert status == 503 and "no room to wake" in text
    await assert_served(cluster, "b")


async def test_an_unknown_name_lists_the_callers_models(cluster):
    for key, models in (("all", "a, b"), ("narrow", "b")):
        status, text = await ask(cluster, "c", key=key)
        assert status == 404 and f'the models are {models}"' in text


@pytest.mark.simulated
async def test_a_request_for_a_sleeping_pool_outlasts_an_etcd_outage(tmp_path):
    async with templated(tmp_path) as cluster:
        await deploy(cluster, "a", "--min", "0", "--idle", "2s", "--min-stay", "1s")

        async def is_asleep():
            return not await cluster.groups() and await state_of(cluster, "a") == "asleep"

        await until(is_asleep, 90, "the pool sleeps")
        cluster.etcd.freeze()
        try:
            answer = asyncio.create_task(assert_served(cluster, "a"))
            # the gateway needs some seconds to notice a frozen etcd
            status, text = await ask(cluster, "a", **{"x-infctl-deadline": str(2 * UNKNOWN_SECONDS)})
        finally:
            cluster.etcd.thaw()
        await answer
        assert status == 504 and "etcd is unreachable" in text


async def share_one_host(cluster):
    """Leave `a` asleep and `b` awake."""
    for model in "ab":
        await deploy(cluster, model, "--min", "0", "--min-stay", "1s", "--sim-steps-per-turn", "8")
    await assert_served(cluster, "b")
    assert await state_of(cluster, "a") == "asleep"


@pytest.mark.simulated
async def test_a_pool_that_gives_way_serves_what_ends_sooner(tmp_path):
    async with templated(tmp_path, nodes=1) as cluster:
        await share_one_host(cluster)
        other_url, _ = await cluster.spawn_gateway("gw2", "gw2")
        began = time.monotonic()
        long_answer = asyncio.create_task(assert_served(cluster, "b", 1200))  # a minute
        await asyncio.sleep(5)
        other_model = asyncio.create_task(assert_served(cluster, "a"))
        await wait_for_state(cluster, "b", "yielding")
        longer_answer = asyncio.create_task(assert_served(cluster, "b", 1500))
        cluster.url = other_url  # which has no long answer of its own
        while time.monotonic() < began + 50:
            async with asyncio.timeout(2):
                await assert_served(cluster, "b", 16)
            await asyncio.sleep(3)
        await long_answer
        async with asyncio.timeout(30):
            await other_model
        await longer_answer


@pytest.mark.simulated
async def test_failed_starts_are_remembered_across_sleeps(tmp_path):
    async with templated(tmp_path, nodes=1) as cluster:
        await share_one_host(cluster)
        broken = tmp_path / "broken"
        await deploy(cluster, "a", "--sim-steps-per-turn", "8", "--sim-fail-start-if", str(broken))
        await assert_served(cluster, "b")
        broken.touch()

        async with asyncio.timeout(60):
            (status, text), _ = await asyncio.gather(ask(cluster, "a"), keep_busy(cluster, "b", 30))
        assert status == 503 and "ModuleNotFoundError" in text
        assert "ModuleNotFoundError" in (await cluster.cli("describe", "pool/a"))[1]
        await assert_served(cluster, "b")
        for _ in range(5):
            assert (await ask(cluster, "a"))[0] == 503
            async with asyncio.timeout(2):
                await assert_served(cluster, "b")
            await asyncio.sleep(10)

        broken.unlink()
        await asyncio.sleep(FIRST_BACKOFF_SECONDS)
        await assert_served(cluster, "a")


@pytest.mark.simulated
async def test_resume_ends_the_back_off_of_a_repaired_model(tmp_path):
    async with templated(tmp_path, nodes=1) as cluster:
        await share_one_host(cluster)
        broken = tmp_path / "broken"
        await deploy(cluster, "a", "--sim-steps-per-turn", "8", "--sim-fail-start-if", str(broken))
        await assert_served(cluster, "b")
        broken.touch()
        await asyncio.gather(ask(cluster, "a"), keep_busy(cluster, "b", 30))
        assert "takes no other pool's GPUs" in (await ask(cluster, "a"))[1]

        broken.unlink()
        assert "retried" in (await cluster.cli("rollout", "resume", "pool/a"))[1]
        await asyncio.sleep(2)
        for model in "aba":
            await assert_served(cluster, model)


@pytest.mark.simulated
async def test_a_start_that_keeps_failing_fails_its_waiting_requests(tmp_path):
    async with templated(tmp_path, nodes=1) as cluster:
        broken = tmp_path / "broken"
        await deploy(cluster, "a", "--min", "0", "--idle", "2s", "--sim-fail-start-if", str(broken))
        await wait_for_state(cluster, "a", "asleep")
        broken.touch()
        await asyncio.sleep(10)
        async with asyncio.timeout(40):
            status, text = await ask(cluster, "a")
        assert status == 503 and "keeps failing to start: ModuleNotFoundError" in text
        description = (await cluster.cli("describe", "pool/a"))[1]
        assert "ModuleNotFoundError" in description and "expected to serve" not in description


async def keep_busy(cluster, model, seconds):
    end = time.monotonic() + seconds
    while time.monotonic() < end:
        await assert_served(cluster, model)
        await asyncio.sleep(1)


@pytest.mark.simulated
async def test_a_request_waits_for_a_repaired_template(tmp_path):
    async with templated(tmp_path, nodes=1) as cluster:
        (broken := tmp_path / "broken").touch()
        command = ("deploy", str(tmp_path / "model"), "--served-model-name", "a", "--engine", "sim", "--gpus", "0")
        await cluster.cli(*command, "--sim-fail-start-if", str(broken), "--timeout", "60s")
        repair = asyncio.create_task(deploy(cluster, "a", "--sim-load-seconds", "60"))
        await asyncio.sleep(2)
        await assert_served(cluster, "a")
        await repair
