"""Valkey is down, comes back empty, or loses a shard. The first gateway has two workers."""

import asyncio
import contextlib
import json
import os
import random
import signal
import time
from itertools import pairwise
from unittest.mock import patch

import httpx
import pytest
import pytest_asyncio

from infctl.domain.errors import StoreError
from infctl.ports.store import Delete
from infctl_daemon.engine.sim.model import write_model
from infctl_daemon.gateway.protocols.responses.ids import request_of_response
from infctl_daemon.gateway.resume.stored_request import make_reads, read_stored
from tests.faults.store.journalled_streams import ENDLESS, SYNC, can_journal, post, start_gateway, start_stream
from tests.support.clients.stream_client import body, come_back, until, watch
from tests.support.clusters.cluster import running
from tests.support.clusters.lenient_timers import LIMITS, lenient_timers
from tests.support.doctor import wait_for_finding, wait_until_clean
from tests.support.store.valkey import running_valkey

pytestmark = [pytest.mark.faults, pytest.mark.asyncio(loop_scope="module"), pytest.mark.timeout(300)]

SIM = (
    *("--sim-decode-seconds", "0.02", "--sim-load-seconds", "0"),
    *("--sim-prefill-rate", "5000000", "--max-total-tokens", "4000000"),
)
RESUME = {"x-infctl-resume": "on"}
TURN = {"model": "tiny", "input": "Hello", "max_output_tokens": 16}


@contextlib.asynccontextmanager
async def run_cluster(folder, mode, workers):
    timers = lenient_timers(folder)
    command = timers["gateway"]
    timers["gateway"] += ("--workers", str(workers))
    write_model(folder / "model", context=200_000)
    async with running_valkey(folder / "valkey", mode) as valkey:
        config = {"limits": LIMITS, "requestStore": valkey.settings, "stopGraceSeconds": 0}
        (folder / "gateway.yaml").write_text(json.dumps(config))
        async with running(folder, ("a",), tp=1, sim=SIM, daemon_env=valkey.env, **timers) as cluster:
            cluster.command = command
            cluster.servers = valkey.servers
            cluster.valkey = valkey.connect()
            cluster.valkey_env = valkey.env
            await until(lambda: can_journal(cluster.url), 60, "the gateway writes to Valkey", every=0.2)
            try:
                yield cluster
            finally:
                await cluster.valkey.close()


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def cluster(tmp_path_factory):
    async with run_cluster(tmp_path_factory.mktemp("single"), "single", workers=2) as cluster:
        yield cluster


@contextlib.asynccontextmanager
async def outage(cluster, server, fault="killed"):
    """Also check that the doctor names the server, and is content afterwards. A killed one comes back empty."""
    with patch.dict(os.environ, cluster.valkey_env):
        server.kill() if fault == "killed" else server.process.send_signal(signal.SIGSTOP)
        try:
            culprit = "shard at " if len(cluster.servers) > 1 else ""
            await wait_for_finding(cluster, "^BAD request-store", f"{culprit}127.0.0.1:{server.port}")
            yield
        finally:
            await server.start() if fault == "killed" else server.process.send_signal(signal.SIGCONT)
        await wait_until_clean(cluster)


def make_prompt(length):
    return random.choices(range(20, 200), k=length)


async def call(method, url):
    # loading CAs for a dozen clients would block the loop past the gateway's timeout for headers
    async with httpx.AsyncClient(timeout=60, trust_env=False, verify=False) as http:
        return await http.request(method, url)


async def start_streams(url, count, headers, length=10):
    requests = [body(make_prompt(length), ENDLESS) for _ in range(count)]
    return await asyncio.gather(*(start_stream(url, request, headers=headers) for request in requests))


async def assert_grows(seen, task):
    count = len(seen.ids)
    await until(lambda: len(seen.ids) > count + 10 or task.done(), 60, "the stream goes on")
    assert (seen.status, seen.error, seen.broken) == (200, None, [])


async def resume_and_cancel(url, seen):
    seen.error = None
    task = asyncio.create_task(come_back(url, seen))
    await assert_grows(seen, task)
    assert (await call("DELETE", f"{url}/v1/streams/{seen.stream}")).status_code == 200
    await task
    assert (seen.error["type"], seen.broken) == ("cancelled", [])


async def wait_until_journalled(cluster, seen):
    count = len(seen.ids)

    async def is_journalled():
        with contextlib.suppress(StoreError):
            reply = await cluster.valkey.txn([], make_reads(cluster.keys, seen.stream))
            stored = read_stored(cluster.keys, reply.gets)
            return stored and stored.prompt_record and stored.choices[0].tokens[:count] == seen.ids[:count]

    await until(is_journalled, 60, "the store has the prompt and every token", every=0.2)


async def stop_gateway(cluster, name):
    cluster.processes[name].terminate()
    await until(lambda: cluster.processes[name].poll() is not None, 60, "the gateway exits")


async def test_stream_of_a_gateway_that_started_without_etcd_is_found(tmp_path):
    async with run_cluster(tmp_path, "single", workers=1) as cluster:
        await start_gateway(cluster, "other")
        snapshot = tmp_path / "gateway" / "other.snapshot.json"
        await until(lambda: snapshot.exists() and json.loads(snapshot.read_text())["peer_key"], 60, "it has a snapshot")
        await stop_gateway(cluster, "other")
        cluster.etcd.freeze()
        try:
            ((seen, task),) = await start_streams(await start_gateway(cluster, "other"), 1, SYNC)
            task.cancel()
            await resume_and_cancel(cluster.url, seen)
        finally:
            cluster.etcd.thaw()


@pytest.mark.parametrize("fault", ["killed", pytest.param("frozen", marks=pytest.mark.long)])
async def test_every_process_serves_a_request_during_an_outage(cluster, fault):
    other_url = await start_gateway(cluster, "other")
    urls = [cluster.url] * 6 + [other_url] * 2
    started = await start_streams(cluster.url, 4, RESUME)

    async def use(url, seen, task):
        assert (await call("GET", f"{cluster.admin}/v1/streams/{seen.stream}")).status_code == 200
        task.cancel()
        await resume_and_cancel(url, seen)
        turn = (await post(f"{cluster.url}/v1/responses", TURN)).json()
        assert (await call("GET", f"{url}/v1/responses/{turn['id']}")).json()["output"] == turn["output"]
        assert (await post(f"{url}/v1/responses", TURN | {"previous_response_id": turn["id"]})).status_code == 200
        endless = TURN | {"background": True, "max_output_tokens": ENDLESS, "ignore_eos": True}
        turn = (await post(f"{cluster.url}/v1/responses", endless)).json()
        assert (await call("POST", f"{url}/v1/responses/{turn['id']}/cancel")).json()["status"] == "cancelled"
        unknown = await post(f"{url}/v1/responses", TURN | {"previous_response_id": "resp_r" + "2" * 26})
        assert unknown.status_code == 503 and unknown.json()["error"]["retryable"]

    async with outage(cluster, cluster.servers[0], fault):
        started += await start_streams(cluster.url, 4, RESUME)
        await asyncio.gather(*(use(url, *stream) for url, stream in zip(urls, started, strict=True)))
        ((unmovable, task),) = await start_streams(other_url, 1, RESUME)
        await stop_gateway(cluster, "other")
        await task
        assert unmovable.error["code"] == "unavailable" and unmovable.error["retryable"]


async def test_an_empty_store_is_filled_again(cluster):
    url = await start_gateway(cluster, "leaving")
    started = await start_streams(url, 2, SYNC, length=120_000) + await start_streams(url, 2, RESUME)
    keyed = {key: await watch(url, body(tokens=5), headers={"idempotency-key": key}) for key in ("early", "late")}
    stored_response_id = (await post(f"{url}/v1/responses", TURN)).json()["id"]
    deleted = (await post(f"{url}/v1/responses", TURN | {"input": "my secret"}, RESUME)).json()["id"]
    assert (await call("DELETE", f"{cluster.url}/v1/responses/{deleted}")).status_code == 200
    await until(lambda: all(len(seen.ids) > 150 for seen, _ in started), 60, "each has a full segment")

    async def repeat(key):
        return (await watch(cluster.url, body(tokens=5), headers={"idempotency-key": key})).stream

    async with outage(cluster, cluster.servers[0]):
        assert not await repeat("early")
        await until(lambda: "journal.unavailable" in cluster.log("leaving"), 30, "its writes fail")
        await asyncio.sleep(1)  # longer than between two checks of the primaries
        retrying = asyncio.create_task(until(lambda: repeat("early"), 60, "the repeat is answered"))
    assert await retrying == keyed["early"].stream
    for seen in (*(seen for seen, _ in started), keyed["late"]):
        await wait_until_journalled(cluster, seen)
    await until(
        lambda: cluster.valkey.get(cluster.keys.response(request_of_response(stored_response_id))), 60, "it is stored"
    )
    await stop_gateway(cluster, "leaving")

    await asyncio.gather(*(task for _, task in started))
    assert [seen.error["code"] for seen, _ in started] == ["moved"] * 4
    await asyncio.gather(*(resume_and_cancel(cluster.url, seen) for seen, _ in started))
    assert await repeat("late") == keyed["late"].stream
    assert (
        await post(f"{cluster.url}/v1/responses", TURN | {"previous_response_id": stored_response_id})
    ).status_code == 200
    server = cluster.servers[0].client
    assert not any(b"my secret" in (server.hget(name, "value") or b"") for name in server.scan_iter(_type="hash"))


@pytest.mark.long
async def test_agents_keep_streaming_while_they_are_written_again(cluster):
    url = await start_gateway(cluster, "agents")
    started = []
    for _ in range(3):
        started += await start_streams(url, 4, RESUME, length=120_000)
    cluster.servers[0].kill()
    await cluster.servers[0].start()
    restarted_at = time.monotonic()
    for seen, _ in started:
        await wait_until_journalled(cluster, seen)
    gaps = [end - start for seen, _ in started for start, end in pairwise(seen.times) if start > restarted_at]
    assert max(gaps) < 5
    await stop_gateway(cluster, "agents")
    await asyncio.gather(*(task for _, task in started))
    for seen, _ in started:
        assert seen.error["code"] == "moved"
        await resume_and_cancel(cluster.url, seen)


async def test_a_stream_that_was_taken_over_is_written_again(cluster):
    url = await start_gateway(cluster, "first")
    ((seen, task),) = await start_streams(url, 1, SYNC, length=10_000)
    await stop_gateway(cluster, "first")
    await task
    seen.error = None
    task = asyncio.create_task(come_back(await start_gateway(cluster, "second"), seen))
    await assert_grows(seen, task)
    cluster.servers[0].client.flushall()  # the primary stays the same
    await wait_until_journalled(cluster, seen)
    await stop_gateway(cluster, "second")
    await task
    await resume_and_cancel(cluster.url, seen)


@pytest.mark.parametrize("fault", ["killed", pytest.param("frozen", marks=pytest.mark.long)])
async def test_a_dead_shard_affects_only_its_own_streams(tmp_path, fault):
    async with run_cluster(tmp_path, "cluster", workers=1) as cluster:
        shard = cluster.servers[3]  # it has no replica
        url = await start_gateway(cluster, "leaving")
        hit = []
        spared = []
        while not hit or len(spared) < 3:
            for seen, task in await start_streams(url, 4, SYNC, length=5000):
                (hit if shard.client.keys(f"*/streams/{seen.stream}") else spared).append((seen, task))

        async with outage(cluster, shard, fault):
            await until(lambda: "shards_changed" in cluster.log("leaving"), 30, "the gateway notices")
            await until(
                lambda: b",fail " in cluster.servers[0].client.execute_command("CLUSTER", "NODES"), 30, "all do"
            )
            paused_at = [len(seen.ids) for seen, _ in hit]
            await asyncio.gather(*(assert_grows(*stream) for stream in spared))
            requests = [body(make_prompt(5000), tokens=20) for _ in range(16)]
            for seen in await asyncio.gather(*(watch(url, request, headers=SYNC) for request in requests)):
                assert (seen.finish, seen.error) == ("length", None)
            assert [len(seen.ids) for seen, _ in hit] == paused_at

        for seen, task in hit:
            await assert_grows(seen, task)
            await wait_until_journalled(cluster, seen)
        await stop_gateway(cluster, "leaving")
        await asyncio.gather(*(task for _, task in hit + spared))
        await asyncio.gather(*(resume_and_cancel(cluster.url, seen) for seen, _ in hit + spared))


@pytest.mark.long
async def test_doctor_names_a_frozen_shard_every_time(tmp_path):
    async with run_cluster(tmp_path, "cluster", workers=1) as cluster:
        shard = cluster.servers[3]  # it has no replica
        async with outage(cluster, shard, "frozen"):
            for _ in range(12):  # redis-py asks a random one of the four servers first
                await wait_for_finding(cluster, f"shard at 127.0.0.1:{shard.port}", timeout=0)


@pytest.mark.long
@pytest.mark.parametrize("mode", ["sentinel", "cluster"])
async def test_tokens_that_a_failover_lost_are_written_again(tmp_path, mode):
    async with run_cluster(tmp_path, mode, workers=1) as cluster:
        ((seen, task),) = await start_streams(cluster.url, 1, SYNC)
        await until(lambda: len(seen.ids) > 150, 60, "it has a full segment")
        assert (await cluster.valkey.txn([], [Delete(cluster.keys.segment(seen.stream, 1, 0))])).deleted
        cluster.servers[0].client.wait(1, 5000)
        cluster.servers[0].kill()
        await wait_until_journalled(cluster, seen)
        await assert_grows(seen, task)
        task.cancel()
