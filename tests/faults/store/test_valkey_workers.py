"""A gateway of two workers on Valkey: the budget, takeovers, shared prefixes and orphans."""

import asyncio
import json
import random
import signal

import httpx
import psutil
import pytest
import pytest_asyncio

from infctl_daemon.engine.sim.model import write_model
from tests.faults.gateway.large_responses import SIM, make_large_input, respond
from tests.faults.store.journalled_streams import ENDLESS, SYNC, TOKENS, can_journal, start_gateway, start_stream
from tests.support.clients.stream_client import body, come_back, until, watch
from tests.support.clusters.api_keys import write_keys_file
from tests.support.clusters.cluster import running
from tests.support.clusters.engine_load import has_requests
from tests.support.clusters.lenient_timers import SHORT_LEASE, lenient_timers
from tests.support.store.valkey import running_valkey

pytestmark = [pytest.mark.faults, pytest.mark.asyncio(loop_scope="module"), pytest.mark.timeout(400)]

SHARE = 8 << 20
LIMITS = SHORT_LEASE | {"detachGraceSeconds": 10, "resumeWindowSeconds": 30}


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def cluster(tmp_path_factory):
    folder = tmp_path_factory.mktemp("workers")
    timers = lenient_timers(folder, LIMITS)
    keys_file = write_keys_file(folder, *({"name": name, "key": name} for name in ("amy", "bob", "cal", "dee", "eve")))
    timers["gateway"] += ("--keys-file", str(keys_file), "--anonymous")
    write_model(folder / "model", context=200_000)
    async with running_valkey(folder / "valkey") as valkey:
        limits = LIMITS | {"resumeWindowSeconds": 1800}  # no prompt expires during a test
        config = {"limits": limits, "requestStore": valkey.settings, "workers": 2, "storage": {"maxBytesPerKey": SHARE}}
        (folder / "gateway.yaml").write_text(json.dumps(config))
        async with (
            running(folder, ("a",), tp=1, sim=SIM, daemon_env=valkey.env, **timers) as cluster,
            httpx.AsyncClient(timeout=120, trust_env=False, headers={"connection": "close"}) as cluster.http,
        ):
            cluster.command = timers["gateway"]
            cluster.server = valkey.servers[0]
            cluster.valkey = valkey.connect()
            await until(lambda: can_journal(cluster.url), 60, "the gateway writes to Valkey", every=0.2)
            yield cluster
            await cluster.valkey.close()


async def count_block_bytes(cluster, name):
    listing = await cluster.valkey.range(cluster.keys.response(""))
    return sum(len(kv.key) + len(kv.value) for kv in listing.kvs if f"@blocks.{name}" in kv.key)


async def complete(cluster, name, prompt):
    request = {"model": "tiny", "prompt": prompt, "max_tokens": 2}
    return await cluster.http.post(f"{cluster.url}/v1/completions", json=request, headers=SYNC | {"x-api-key": name})


async def test_common_prefix_is_stored_once(cluster):
    rng = random.Random(1)
    prefix = rng.choices(range(20, 200), k=100_000)
    prompts = [prefix + rng.choices(range(20, 200), k=870) for _ in range(10)]
    responses = await asyncio.gather(*(complete(cluster, "cal", prompt) for prompt in prompts))
    assert {response.status_code for response in responses} == {200}
    distinct = 4 * (100_000 + 10 * 870)
    assert distinct < await count_block_bytes(cluster, "cal") < 1.5 * distinct


@pytest.mark.long
async def test_share_holds_for_both_workers(cluster):
    other = await respond(cluster, cluster.url, "bob", "Hello")
    for _ in range(30):
        await asyncio.gather(*(respond(cluster, cluster.url, "amy", make_large_input(400_000)) for _ in range(2)))

    async def is_within_share():
        return SHARE / 4 < await count_block_bytes(cluster, "amy") <= SHARE

    await until(is_within_share, 30, "the key's oldest responses are evicted", every=0.5)
    assert await cluster.valkey.get(cluster.keys.response(other[-27:]))


@pytest.mark.long
async def test_key_over_its_share_is_refused_by_both_workers(cluster):
    rng = random.Random(2)
    statuses = []
    for _ in range(32):  # 1.5 shares, so less than one for each worker
        statuses.append((await complete(cluster, "dee", rng.choices(range(20, 200), k=100_000))).status_code)
        await asyncio.sleep(0.3)  # workers exchange their counts every 2 s
    assert statuses[0] == 200 and set(statuses[-4:]) == {503}
    assert (await complete(cluster, "bob", [7] * 100_000)).status_code == 200


async def test_deleted_running_response_leaves_valkey(cluster):
    running_on = {"background": True, "max_output_tokens": 5000, "ignore_eos": True}
    for text in ("my secret", "my secret " * 2000) * 5:
        response = await respond(cluster, cluster.url, "eve", text, **running_on)
        deletion = await cluster.http.delete(f"{cluster.url}/v1/responses/{response}", headers={"x-api-key": "eve"})
        assert deletion.status_code == 200, deletion.text
    await asyncio.sleep(2)  # for any late write
    server = cluster.server.client
    for name in server.scan_iter(_type="hash"):
        assert b"@blocks.eve" not in name and b"my secret" not in (server.hget(name, "value") or b"")


async def test_conversation_on_either_worker_needs_no_store(cluster):
    turn = await respond(cluster, cluster.url, "bob", "Hello")
    cluster.server.process.send_signal(signal.SIGSTOP)
    try:
        for _ in range(10):
            turn = await respond(cluster, cluster.url, "bob", "Go on", previous_response_id=turn)
        request = {"model": "tiny", "input": "Go on", "previous_response_id": turn}
        for _ in range(4):
            answer = await cluster.http.post(f"{cluster.url}/v1/responses", json=request, headers={"x-api-key": "eve"})
            assert answer.status_code == 404
    finally:
        cluster.server.process.send_signal(signal.SIGCONT)


async def test_streams_outlive_their_worker(cluster):
    expected = await watch(cluster.url, body(tokens=TOKENS))
    started = await asyncio.gather(*(start_stream(cluster.url, body(tokens=TOKENS), headers=SYNC) for _ in range(4)))
    workers = (await cluster.get(f"{cluster.admin}/v1/status"))["workers"]
    psutil.Process(workers[min(workers)]["pid"]).kill()
    await asyncio.gather(*(task for _, task in started), return_exceptions=True)
    resumed = await asyncio.gather(*(come_back(cluster.url, seen) for seen, _ in started if not seen.finish))
    assert resumed
    for seen in resumed:
        assert (seen.ids, seen.broken, seen.error) == (expected.ids, [], None)


@pytest.mark.long
@pytest.mark.parametrize("fault", ["kill", "suspend"])
async def test_orphans_are_aborted(cluster, fault):
    url = await start_gateway(cluster, fault)
    _, task = await start_stream(url, body(tokens=ENDLESS), headers=SYNC, timeout=200)
    supervisor = psutil.Process(cluster.processes[fault].pid)
    processes = [supervisor, *supervisor.children()]
    await until(lambda: has_requests(cluster, 1), 30, "the engine reports the request", every=0.2)
    try:
        for process in processes:
            getattr(process, fault)()
        await until(lambda: has_requests(cluster, 0), 90, "the engine is idle", every=0.5)
    finally:
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)
        if fault == "suspend":
            for process in processes:
                process.kill()
