"""A gateway with several worker processes is one gateway to its clients and operators."""

import asyncio
import json
import signal
import ssl

import aiohttp
import httpx
import psutil
import pytest
import pytest_asyncio

from infctl.adapters.free_port import free_ports
from infctl.store.codec import decode
from infctl.store.records.gateways import GatewayRecord
from tests.faults.gateway.gateway_processes import Service, exit_code
from tests.support.clients.openai_load import LONG, LongStream, engines, steady_load
from tests.support.clients.stream_client import body, come_back, until, watch
from tests.support.clusters.api_keys import write_keys_file
from tests.support.monitoring.scrape import scrape
from tests.support.network.certs import HAVE_OPENSSL, Authority

pytestmark = [pytest.mark.faults, pytest.mark.asyncio(loop_scope="module"), pytest.mark.timeout(400)]

KEYS = {"slots": {"concurrent": 2}, "requests": {"requestsPerMinute": 1}, "tokens": {"tokensPerMinute": 10}}
ENTRIES = [{"name": name, "key": name, **limits} for name, limits in KEYS.items()]


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def sims(tmp_path_factory):
    async with engines(tmp_path_factory.mktemp("workers")) as sims:
        yield sims


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def edge(sims):
    service = Service(sims, "edge")
    file = write_keys_file(sims.cluster.folder, *ENTRIES, {"name": "revoked", "key": "revoked"})
    await service.start("--keys-file", str(file), "--anonymous")
    await service.wait_for_workers()
    return service


@pytest_asyncio.fixture(autouse=True, loop_scope="module")
async def held(sims):
    await sims.hold()
    yield
    await sims.hold(0)


async def test_operators_see_one_gateway(edge):
    streams = [await edge.hold_stream() for _ in range(8)]
    status = await edge.cluster.get(f"{edge.admin}/v1/status")
    assert (status["gateway"], status["streams"]) == ("edge", 8)
    assert all(worker["streams"] for worker in status["workers"].values())
    assert set(await edge.cluster.get(f"{edge.admin}/v1/streams")) == {seen.stream for seen, _ in streams}
    for seen, _ in streams:
        assert len((await edge.cluster.get(f"{edge.admin}/v1/streams/{seen.stream}"))["streams"]) == 1
    samples = await scrape(edge.admin)
    assert samples.families == (await scrape(edge.cluster.admin)).families
    assert sum(value for key, value in samples.items() if key[0] == "infctl_gateway_streams") == 8
    assert samples["infctl_gateway_endpoints", "ready"] == samples["infctl_gateway_workers",] == 2
    await edge.wait_for_reports(8)
    for verb in ("get", "top"):
        assert {name: row["streams"] for name, row in (await edge.list_statuses(verb)).items()} == {"edge": 8}
    _, page, notes = await edge.cluster.cli("describe", "gateway/edge")
    assert "serving 8 streams" in page and "edge-w2" in page and not notes
    async with aiohttp.ClientSession() as http, http.get(f"{edge.admin}/v1/streams/{seen.stream}/follow") as changes:
        await edge.sims.hold(0)
        assert json.loads((await changes.read()).splitlines()[-1])["committed"] == LONG
    await asyncio.gather(*(task for _, task in streams))


@pytest.mark.parametrize("key", ["requests", "tokens"])
async def test_rate_limits_span_workers(edge, key):
    assert await edge.send_burst(key, tokens=10) == [200] + [429] * 7


async def test_revocation_reaches_every_worker(edge):
    streams = [await edge.hold_stream(**{"x-api-key": "revoked"}) for _ in range(8)]
    assert all(worker["streams"] for worker in (await edge.cluster.get(f"{edge.admin}/v1/status"))["workers"].values())
    write_keys_file(edge.cluster.folder, *ENTRIES)
    await asyncio.wait_for(asyncio.gather(*(task for _, task in streams)), 45)
    assert {seen.error["code"] for seen, _ in streams} == {"unauthorized"}


async def test_dead_worker_is_replaced_and_its_stream_resumes(edge):
    pids = await edge.wait_for_workers()
    headers = {"x-api-key": "slots", "x-infctl-journal": "sync"}
    limited = [await edge.hold_stream(**headers) for _ in range(2)]
    assert await edge.send_burst("slots") == [429] * 8
    resumable = [await edge.hold_stream(**{"x-infctl-resume": "on", "x-infctl-journal": "sync"}) for _ in range(6)]
    before = await scrape(edge.admin)
    victim = pids[(await edge.cluster.stream(limited[0][0].stream)).owner]
    psutil.Process(victim).kill()
    await edge.wait_for_workers(without=victim)
    assert 200 in await edge.send_burst("slots"), "the dead worker's slot is free"
    await edge.sims.hold(0)
    await asyncio.gather(*(task for _, task in limited + resumable), return_exceptions=True)
    assert {seen.done for seen, _ in resumable} == {True, False}
    expected = await watch(edge.url, body(tokens=LONG))
    for seen, _ in resumable:
        if not seen.done:
            await come_back(edge.url, seen)
        assert (seen.ids, seen.broken) == (expected.ids, [])
    growth = (await scrape(edge.admin)).since(before)
    assert growth["infctl_gateway_worker_restarts_total",] == 1
    fallen = {key[0] for key, value in growth.items() if key[0].endswith(("_total", "_count")) and value < 0}
    assert fallen <= {"infctl_gateway_group_attempts_total"}


async def test_drain_and_reload_reach_every_worker_and_replacement(edge):
    streams = [await edge.hold_stream() for _ in range(4)]
    await edge.wait_for_reports(4)
    code, out, err = await edge.cluster.cli("drain", "gateway/edge", "--deadline", "1s", "--yes")
    assert code and "4 requests in flight" in out + err
    assert await edge.read_readiness() == {False}
    await edge.sims.hold(0)
    await asyncio.gather(*(task for _, task in streams))

    edge.config.write_text(edge.config.read_text() + "admission: {maxQueued: 7}\n")
    edge.process.send_signal(signal.SIGHUP)
    await until(lambda: "reloaded" in edge.cluster.log(edge.log_name), 30, "it reloads")
    edge.config.write_text("half an edit: [")
    victim = (await edge.wait_for_workers())["edge-w1"]
    psutil.Process(victim).kill()
    await edge.wait_for_workers(without=victim)
    assert (await scrape(edge.admin))["infctl_gateway_queued_requests_limit",] == 14
    assert await edge.read_readiness() == {False}
    assert (await edge.cluster.cli("wait", "gateway/edge", "--for", "drained"))[0] == 0
    assert (await edge.cluster.cli("undrain", "gateway/edge"))[0] == 0
    assert await edge.read_readiness() == {True}


async def test_pooled_connections_spread_to_a_replacement(edge):
    victim = (await edge.wait_for_workers())["edge-w2"]
    psutil.Process(victim).kill()
    await until(lambda: not psutil.pid_exists(victim), 30, "the supervisor has noticed")
    async with aiohttp.ClientSession(connector=aiohttp.TCPConnector(keepalive_timeout=300)) as http:

        async def is_even():
            await edge.sims.hold()
            requests = [http.post(f"{edge.url}/v1/completions", json=body(tokens=LONG)) for _ in range(20)]
            responses = await asyncio.gather(*requests)
            workers = (await edge.cluster.get(f"{edge.admin}/v1/status")).get("workers", {})
            await edge.sims.hold(0)
            await asyncio.gather(*(response.read() for response in responses))
            return len(workers) == 2 and all(worker["streams"] >= 7 for worker in workers.values())

        await until(is_even, 120, "both workers have streams")


async def test_restarts_change_the_workers_and_fail_no_request(sims):
    service = Service(sims, "front")
    old_processes = [await service.start()]
    await service.wait_for_workers()
    streams = []
    async with steady_load(service.url) as load:
        assert await exit_code(service.spawn("--replace", "--keys-file", "missing.yaml")) == 2
        for workers in ("1", "2"):
            streams += [await LongStream(service.url).started() for _ in range(3)]
            old_processes.append(await service.start("--workers", workers))
            await load.serves_more()

        async def has_no_stale_record():
            records = (await sims.cluster.store.range(sims.cluster.keys.gateway("front"))).kvs
            return [kv.key.rpartition("/")[2] for kv in records if "-old-" not in kv.key] == ["front-w1", "front-w2"]

        await until(has_no_stale_record, 60, "the record of the single process is gone")
        phases = [status["phase"] for status in (await service.list_statuses()).values()]
        assert phases == ["Ready", "Replaced", "Replaced"]
        await sims.hold(0)
        assert len({await stream.task for stream in streams}) == 1
    pids = await service.wait_for_workers()
    service.process.terminate()
    assert [await exit_code(process) for process in old_processes] == [0, 0, 0]
    assert not any(map(psutil.pid_exists, pids.values()))


@pytest.mark.long
async def test_hung_worker_is_avoided_and_replaced(edge):
    victim = (await edge.wait_for_workers())["edge-w2"]
    psutil.Process(victim).suspend()
    assert (await scrape(edge.admin))["infctl_gateway_workers",] == 1
    assert await edge.send_burst("") == [200] * 8
    await edge.wait_for_workers(without=victim)


@pytest.mark.long
async def test_workers_end_with_their_supervisor(sims):
    service = Service(sims, "lost")
    await service.start()
    workers = [psutil.Process(pid) for pid in (await service.wait_for_workers()).values()]
    seen, task = await service.hold_stream()
    service.process.kill()
    await task
    assert seen.error["type"] == "unavailable"
    _, remaining = await asyncio.to_thread(psutil.wait_procs, workers, 20)
    assert all(worker.status() == psutil.STATUS_ZOMBIE for worker in remaining)


@pytest.mark.long
@pytest.mark.skipif(not HAVE_OPENSSL, reason="openssl is not installed")
async def test_tls_admin_token_and_fixed_peer_ports(sims, tmp_path):
    Authority(tmp_path).issue("gateway")
    token = tmp_path / "token"
    token.touch(0o600)
    token.write_text("t" * 32)
    service = Service(sims, "secure")
    files = f"{{cert: {tmp_path}/gateway.pem, key: {tmp_path}/gateway.key}}"
    settings = f"tls: {files}\nadminTls: {files}\nadminTokenFile: {token}\nrestartGraceSeconds: 0\n"
    service.config.write_text(service.config.read_text() + settings)
    (port,) = free_ports(1)
    first = await service.start("--peer", f"127.0.0.9:{port}")
    await service.start("--peer", f"127.0.0.9:{port}")
    assert await exit_code(first) == 0
    listed = await sims.cluster.store.range(sims.cluster.keys.gateway("secure"))
    peers = {decode(GatewayRecord, kv.value).peer for kv in listed.kvs}
    assert peers >= {f"http://127.0.0.9:{port}", f"http://127.0.0.9:{port + 1}"}
    url, admin = (f"https://127.0.0.1:{port}" for port in service.ports)
    trust = ssl.create_default_context(cafile=tmp_path / "ca.pem")
    async with httpx.AsyncClient(verify=trust, timeout=60, trust_env=False) as http:
        answer = await http.post(f"{url}/v1/completions", json=body([300], 3), headers={"x-infctl-resume": "on"})
        content = f"{admin}/v1/streams/{answer.headers['x-infctl-request-id']}?content=1"
        assert (await http.get(content)).status_code == 401
        answer = await http.get(content, headers={"authorization": f"Bearer {token.read_text()}"})
        assert answer.json()["streams"][0]["content"]["prompt_ids"] == [300]
