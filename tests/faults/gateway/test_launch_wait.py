"""With `launchWaitSeconds`, the requests of a pool's only group outlive its restart."""

import asyncio
import contextlib
import re
import signal
import time
from functools import partial

import openai
import psutil
import pytest

from infctl.store.records.cluster import Drain, Restart
from tests.support.clients.stream_client import body, until, watch
from tests.support.clusters.cluster import BIN, running
from tests.support.clusters.one_replica import (
    CHAT,
    POISON,
    STEADY,
    assert_whole,
    count_waiting,
    kill_engine,
    one_group,
    post,
    start_streams,
    stream_chat,
)
from tests.support.clusters.serve import Home, serving
from tests.support.clusters.templated import templated
from tests.support.gpu.gpu_cluster import FAST, SPEC, watching
from tests.support.gpu.gpus import FakeGpus

pytestmark = [pytest.mark.faults, pytest.mark.timeout(500)]


async def test_requests_outlive_crash(tmp_path):
    """The outage is longer than two checks for progress, and than the client's read timeout."""
    limits = {"noProgressSeconds": 6}
    async with one_group(tmp_path, "--sim-load-seconds", "2", delay=12, limits=limits) as cluster:
        url = cluster.url
        expected = await watch(url, body(tokens=150))
        expected_chat = await stream_chat(url)
        streams = await start_streams(cluster, 4, 150)
        await kill_engine(cluster)
        new_requests = asyncio.gather(
            stream_chat(url, timeout=10),
            watch(url, body(tokens=150), group="a"),
            post(url, "/v1/chat/completions", CHAT),
            post(url, "/v1/messages", CHAT | {"stream": True}),
            post(url, "/v1/messages/count_tokens", CHAT),
            watch(url, body(tokens=10**7)),
        )
        assert (await watch(url, body(), group="unknown")).status == 503
        hurried = await post(url, "/v1/chat/completions", CHAT, {"x-infctl-deadline": "0.9"})
        assert hurried.status_code == 503 and "deadline is too near" in hurried.text
        assert int(hurried.headers["retry-after"]) >= 2
        chat, completion, whole_chat, message, count, invalid = await new_requests
        assert_whole([*await streams, completion], expected)
        assert await cluster.stream(completion.stream) is not None
    assert chat == expected_chat == whole_chat.json()["choices"][0]["message"]["content"]
    assert message.text.startswith("event: ping") and "event: message_stop" in message.text
    assert count.json()["input_tokens"] > 0
    assert invalid.status == 200 and invalid.error["type"] == "invalid_request"


@pytest.mark.simulated
async def test_streams_outlive_two_crashes(tmp_path):
    async with one_group(tmp_path) as cluster:
        expected = await watch(cluster.url, body(tokens=400))
        streams = await start_streams(cluster, 12, 400)
        for _ in range(2):
            await kill_engine(cluster)
            assert await stream_chat(cluster.url)
        assert_whole(await streams, expected)
        assert all(any("attempt=3" in comment for comment in seen.comments) for seen in await streams)


@pytest.mark.simulated
async def test_requests_wait_in_a_replaced_gateway_worker(tmp_path):
    async with one_group(tmp_path, wait=3, delay=300) as cluster:
        url, _ = await cluster.spawn_gateway("edge", "edge", [str(BIN / "infctl-gateway"), "--workers", "2"])
        await kill_engine(cluster)
        for worker in psutil.Process(cluster.processes["edge"].pid).children():
            worker.kill()
        await until(lambda: cluster.log("edge").count("gateway.worker_lost") == 2, 60, "both workers are gone")
        assert "launchWaitSeconds" in (await watch(url, body())).error["message"]


@pytest.mark.simulated
async def test_wait_and_queue_are_bounded(tmp_path):
    async with one_group(tmp_path, wait=6, delay=300, maxRunning=2, maxQueued=1) as cluster:
        url = cluster.url
        streams = await start_streams(cluster, 1, 1000)
        await kill_engine(cluster)
        batch = asyncio.create_task(watch(url, body(), headers={"x-infctl-priority": "batch"}))
        message = asyncio.create_task(post(url, "/v1/messages", CHAT | {"stream": True}))
        await count_waiting(cluster, 2)
        with pytest.raises(openai.APIError, match="launchWaitSeconds"):
            await stream_chat(url)
        assert (await batch).error["type"] == "overloaded"
        assert "event: error" in (await message).text
        assert "launchWaitSeconds" in (await streams)[0].error["message"]
        _, page, _ = await cluster.cli("describe", "pool/tiny")
    assert re.search(r"group/a is restarting; expected to serve in about \d+ s", page)


@pytest.mark.simulated
@pytest.mark.parametrize("obstacle", ["no retry", "cordon", "failed start"])
async def test_failed_group_fails_requests(tmp_path, obstacle):
    broken = tmp_path / "broken"
    sim = "--sim-fail-start-if", str(broken)
    async with one_group(tmp_path, *sim, attempts=0, retry_failed=obstacle != "no retry") as cluster:
        if obstacle == "cordon":
            assert (await cluster.cli("cordon", "node/n1"))[0] == 0
        elif obstacle == "failed start":
            broken.touch()
        streams = await start_streams(cluster, 1, 1000)
        await kill_engine(cluster)
        assert "no launch is on its way: group/a has failed" in (await streams)[0].error["message"]
        refused = await watch(cluster.url, body())
    assert refused.status == 503 and "group/a has failed" in refused.error["message"]


@pytest.mark.simulated
async def test_requests_wait_for_the_replacement_after_a_node_drain(tmp_path):
    """A group that is down is drained at once, before the controller has placed another."""
    async with templated(tmp_path, nodes=2) as cluster:

        async def run_command(*arguments):
            code, _, errors = await cluster.cli(*arguments, timeout=120)
            assert code == 0, errors

        leader = await cluster.leader()
        await run_command("cordon", f"node/{leader}")
        template = cluster.template(restart=Restart(first_delay=300, max_delay=300))
        await cluster.apply_pool(1, template, min_ready=0, launch_wait=300)
        (group,) = (await cluster.settled()).values()
        await run_command("uncordon", f"node/{leader}")
        endpoint = await cluster.endpoint(group.name)
        psutil.Process(cluster.daemons[group.node].pid(group.name, "main")).kill()
        await until(lambda: cluster.store.get(cluster.keys.fault(group.name, endpoint.launch)), 60, "it is down")

        cluster.daemons[leader].signal(signal.SIGSTOP)
        try:
            await run_command("drain", f"node/{group.node}", "--yes")
            request = asyncio.create_task(watch(cluster.url, body(tokens=5)))
            await count_waiting(cluster, 1)
        finally:
            cluster.daemons[leader].signal(signal.SIGCONT)
        assert_whole([await request], await watch(cluster.url, body(tokens=5)))

        await run_command("drain", f"node/{leader}", "--yes")  # now no node has room
        refused = await watch(cluster.url, body())
    assert refused.status == 503 and "no launch is on its way" in refused.error["message"]


@pytest.mark.long
async def test_held_gpu_fails_requests(tmp_path):
    (tmp_path / "gpus").mkdir()
    with contextlib.closing(FakeGpus(tmp_path / "gpus", count=2)) as gpus:
        options = watching(tmp_path, gpus) | SPEC | {"pool": {"launchWaitSeconds": 300}}
        async with running(tmp_path, ["a"], sim=FAST, gpus={"a": [0, 1]}, patience=200, **options) as cluster:
            gpus.nvml.gpu(0, action=1)
            await until(cluster.faults, 120, "the launch has ended")
            refused = await watch(cluster.url, body())
    assert "no launch is on its way: group/a cannot start" in refused.error["message"]


@pytest.mark.simulated
async def test_engine_that_keeps_crashing_while_it_serves_is_back_as_soon_each_time(tmp_path):
    """Doubling the delay would make the fifth wait 30 s longer than the first. The sixth crash fails the group."""
    restart = {"firstDelaySeconds": 2, "maxDelaySeconds": 60}
    async with running(tmp_path, ["a"], tp=1, restart=restart, pool={"launchWaitSeconds": 300}) as cluster:
        waits = []
        for crashes in range(1, 8):
            (await cluster.tree("a"))[0].send_signal(signal.SIGSEGV)
            await until(partial(has_crashed, cluster, crashes), 60, "the crash is known")
            crashed_at = time.monotonic()
            assert (await watch(cluster.url, body(tokens=2), timeout=100)).error is None
            waits.append(time.monotonic() - crashed_at)
        assert max(waits) - waits[0] < 5, waits
        assert await cluster.events("group.failed")


async def has_crashed(cluster, times):
    return len(await cluster.faults()) == times


@pytest.mark.simulated
async def test_poison_spares_others_and_is_remembered(tmp_path):
    async with one_group(tmp_path, "--sim-poison-token", str(POISON)) as cluster:
        expected = await watch(cluster.url, body(tokens=80))
        streams = await start_streams(cluster, 10, 80)
        for error_type in ("unavailable", "poison", "poison"):
            guilty = await watch(cluster.url, body(prompt=[5, POISON, 6]), timeout=450)
            assert guilty.error["type"] == error_type
        assert_whole(await streams, expected)
        assert len(await cluster.faults()) == 2
        assert "Traceback" not in cluster.log("gateway"), "the last try ended without an attempt"


@pytest.mark.simulated
async def test_poison_copies_fail_together(tmp_path):
    async with one_group(tmp_path, "--sim-poison-token", str(POISON)) as cluster:
        expected = await watch(cluster.url, body(tokens=80))
        streams = await start_streams(cluster, 4, 80)
        for count, error_type in ((6, "unavailable"), (6, "poison"), (1, "poison")):
            copies = await asyncio.gather(*(watch(cluster.url, body(prompt=[5, POISON, 6])) for _ in range(count)))
            assert {copy.error["type"] for copy in copies} == {error_type}
        assert_whole(await streams, expected)


@pytest.mark.simulated
async def test_suspect_waits_for_the_second_group(tmp_path):
    """The launch takes longer than a stream would look for a worker."""
    async with one_group(tmp_path, "--sim-poison-token", str(POISON), groups=("a", "b"), delay=45) as cluster:
        request = body(prompt=[5, POISON, 6])
        assert (await watch(cluster.url, request, group="a")).error["type"] == "unavailable"
        assert (await watch(cluster.url, request, timeout=450)).error["type"] == "poison"
        assert [notice.group for notice in await cluster.faults()] == ["a", "a"]


@pytest.mark.simulated
async def test_restart_and_rollout_without_spare_room(tmp_path):
    async with templated(tmp_path, nodes=1) as cluster:

        async def apply(*flags):
            template = cluster.template(*STEADY, *flags, drain=Drain(hand_over=0.5, deadline=2, kill_grace=1))
            await cluster.apply_pool(1, template, max_per_node=1, min_ready=0, launch_wait=300)
            return await cluster.settled()

        async def keep_asking():
            answers = []
            while not is_done.is_set():
                answers.append(await watch(cluster.url, body(tokens=5)))
            return answers

        (group,) = await apply()
        is_done = asyncio.Event()
        asking = asyncio.create_task(keep_asking())
        code, _, errors = await cluster.cli("restart", f"group/{group}", "--yes", timeout=200)
        assert code == 0, errors
        streams = await start_streams(cluster, 2, 300)
        await apply("--sim-load-seconds", "1")
        is_done.set()
        assert_whole(await asking, await watch(cluster.url, body(tokens=5)))
        expected = await watch(cluster.url, body(tokens=300))
        assert_whole(await streams, expected)


@pytest.mark.simulated
async def test_serve_outlives_slow_load(tmp_path):
    home = Home(tmp_path)
    with serving(home, "tiny", "--engine", "sim", "--sim-load-seconds", "45", *STEADY):
        scheduler = home.scheduler("tiny-0")
        expected = await watch(home.url, body(tokens=200))
        streams = await start_streams(home, 8, 200)
        scheduler.kill()
        assert await stream_chat(home.url, timeout=25) == await stream_chat(home.url)
        assert_whole(await streams, expected)
