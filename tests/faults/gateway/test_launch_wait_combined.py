"""The wait for a launch, together with takeovers, standby launches, pairs and long prompts."""

import asyncio

import pytest

from infctl.sdk import AsyncClient
from infctl_daemon.engine.sim.model import write_model
from tests.support.clients.stream_client import body, until, watch
from tests.support.clusters.one_replica import (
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
from tests.support.clusters.standby import wait_standby

pytestmark = [pytest.mark.faults, pytest.mark.simulated, pytest.mark.timeout(500)]


@pytest.mark.parametrize("delay", [5, 40])
async def test_takeover_waits(tmp_path, delay):
    """The longer delay outlasts the resume window and the SDK's timeouts."""
    async with one_group(tmp_path, delay=delay, limits={"resumeWindowSeconds": 25}) as cluster:
        other_url, _ = await cluster.spawn_gateway("other", "gw2")
        expected = await watch(cluster.url, body(tokens=120))
        token_ids = []

        async def read():
            async with AsyncClient([cluster.url, other_url], retries=3) as client:
                async for chunk in client.completion(**body(tokens=120), headers={"x-infctl-journal": "sync"}):
                    token_ids.extend(chunk.token_ids)

        reading = asyncio.create_task(read())
        await until(lambda: token_ids, 60, "the stream runs")
        await kill_engine(cluster)
        cluster.processes["gateway"].kill()
        await reading
    assert token_ids == expected.ids


async def test_gateway_that_started_without_etcd_waits(tmp_path):
    async with one_group(tmp_path) as cluster:
        expected = await stream_chat(cluster.url)
        snapshot = tmp_path / "gateway" / "gw1.snapshot.json"
        (endpoint,) = await cluster.ready("a")
        await until(lambda: snapshot.exists() and endpoint.url in snapshot.read_text(), 60, "the snapshot is written")
        scheduler = await cluster.rank("a", 0)
        cluster.processes["gateway"].kill()
        cluster.processes["gateway"].wait()
        cluster.etcd.freeze()
        try:
            scheduler.kill()
            await cluster.start_gateway()
            await until(lambda: "snapshot.served" in cluster.log("gateway"), 60, "the gateway uses its snapshot")
            answer = asyncio.create_task(stream_chat(cluster.url))
            await count_waiting(cluster, 1)
        finally:
            cluster.etcd.thaw()
        assert await answer == expected


async def test_standby_with_deadline_and_poison(tmp_path):
    flags = ("--sim-import-seconds", "16", "--sim-poison-token", str(POISON))
    async with one_group(tmp_path, *flags, standby=True) as cluster:
        expected = await watch(cluster.url, body(tokens=400))
        await wait_standby(cluster, "a")
        streams = await start_streams(cluster, 8, 400)
        await kill_engine(cluster)
        hurried = await post(cluster.url, "/v1/completions", body(tokens=5), {"x-infctl-deadline": "7"})
        assert "too near" not in hurried.text
        await asyncio.sleep(1)  # or the streams that are being replayed would be likely causes too
        for error_type in ("unavailable", "poison"):
            guilty = await watch(cluster.url, body(prompt=[5, POISON, 6]), timeout=450)
            assert guilty.error["type"] == error_type
        assert_whole(await streams, expected)


@pytest.mark.parametrize(("lost_role", "other_role"), [("prefill", "decode"), ("decode", "prefill")])
async def test_only_pair(tmp_path, lost_role, other_role):
    async with one_group(tmp_path, groups=()) as cluster:
        spec = {"tp": 1, "sim": STEADY, "pool": {"launchWaitSeconds": 300}, "restart": {"firstDelaySeconds": 35}}
        await cluster.apply_groups(["a"], role=lost_role, **spec)
        await cluster.apply_groups(["b"], role=other_role, **spec)
        await cluster.ready("a", "b")
        expected = await watch(cluster.url, body(tokens=200))
        streams = await start_streams(cluster, 4, 200)
        (await cluster.rank("a", 0)).kill()
        await until(cluster.faults, 60, "a fault notice")
        chat, completion = await asyncio.gather(stream_chat(cluster.url), watch(cluster.url, body(tokens=200)))
        assert chat == await stream_chat(cluster.url)
        assert_whole([*await streams, completion], expected)


async def test_long_prompts(tmp_path):
    write_model(tmp_path / "model", context=131072)
    flags = ("--max-total-tokens", "1000000", "--sim-prefill-rate", "40000")
    async with one_group(tmp_path, *flags, delay=10) as cluster:
        prompt = [100 + position % 97 for position in range(120_000)]
        expected = await watch(cluster.url, body(prompt, 250))
        streams = await start_streams(cluster, 4, 250, prompt=prompt)
        await kill_engine(cluster)
        new_streams = await asyncio.gather(*(watch(cluster.url, body(prompt, 250)) for _ in range(20)))
        assert_whole([*await streams, *new_streams], expected)
