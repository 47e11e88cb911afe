"""What one API key stores harms neither other keys nor the cluster, is stored once, and can be deleted."""

import hashlib
import json
import os
import random
import time
from contextlib import asynccontextmanager

import httpx
import pytest
import pytest_asyncio

from infctl.domain.ids import stream_id
from infctl_daemon.engine.sim.model import write_model
from tests.faults.gateway.large_responses import SIM, make_large_input, respond
from tests.support.clients.stream_client import until
from tests.support.clusters.cluster import running
from tests.support.clusters.lenient_timers import LIMITS, lenient_timers

pytestmark = [pytest.mark.faults, pytest.mark.asyncio(loop_scope="module")]

QUOTA = 64 << 20
SHARE = 0.15 * QUOTA
NAMES = ("amy", "bob", "cal", "dee", "eve")
CLAIM = {"name": "read", "arguments": {}, "claim_id": "c" * 16}


@asynccontextmanager
async def two_gateways(folder, **config):
    timers = lenient_timers(folder)
    keys = [{"name": name, "sha256": hashlib.sha256(name.encode()).hexdigest()} for name in NAMES]
    (folder / "keys.yaml").write_text(json.dumps({"keys": keys}))
    config |= {"limits": LIMITS | {"resumeWindowSeconds": 1800}, "keysFile": str(folder / "keys.yaml")}
    (folder / "gateway.yaml").write_text(json.dumps(config))
    write_model(folder / "model", context=4_000_000)
    async with (
        running(folder, ("a",), tp=1, sim=SIM, **timers) as cluster,
        httpx.AsyncClient(timeout=120, trust_env=False, headers={"x-api-key": "bob"}) as cluster.http,
    ):
        cluster.command = timers["gateway"]
        cluster.spare, admin = await cluster.spawn_gateway("gw2", "gw2", cluster.command)

        async def spare_routes():
            return (await cluster.get(f"{admin}/v1/status"))["routable"]

        await until(spare_routes, 30, "the second gateway is ready")
        yield cluster


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def cluster(tmp_path_factory):
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("infctl.adapters.etcd_binary.QUOTA_BYTES", QUOTA)
        config = {"journal": {"quotaBytes": QUOTA}, "responses": {"maxBytes": 32 << 20}}
        async with two_gateways(tmp_path_factory.mktemp("budget"), **config) as cluster:
            patch.undo()
            yield cluster


async def restart_gateway(cluster):
    cluster.processes["gateway"].kill()
    cluster.processes["gateway"].wait()
    await cluster.start_gateway(cluster.command)
    await cluster.ready("a")


async def count_bytes(cluster, *folders):
    listings = [await cluster.store.range(cluster.keys.root + folder) for folder in folders]
    return sum(len(kv.key) + len(kv.value) for listing in listings for kv in listing.kvs)


async def wait_until_stored(cluster, response):
    await until(lambda: cluster.store.get(cluster.keys.response(response[-27:])), 30, "the response is in etcd")


async def run_tool(cluster, url, name):
    """Record a result of nearly 64 KiB. Return the call's path, and its state or the error's code."""
    path = f"/v1/tool-executions/call_{stream_id(int(time.time() * 1000), os.urandom(11))}_0"
    for route, body in (("", CLAIM), ("/result", {"claim_id": CLAIM["claim_id"], "result": "x" * 65_000})):
        response = await cluster.http.post(url + path + route, json=body, headers={"x-api-key": name})
        if response.is_error:
            return path, response.json()["error"]["code"]
    return path, response.json()["state"]


@pytest.mark.long
async def test_tool_results_fill_only_their_keys_share(cluster):
    calls = [await run_tool(cluster, url, "amy") for url in (cluster.url, cluster.spare) * 490]
    await restart_gateway(cluster)
    calls += [await run_tool(cluster, cluster.url, "amy") for _ in range(20)]

    assert {outcome for _, outcome in calls} == {"succeeded", "tool_ledger_full"}
    assert calls[-1][1] == "tool_ledger_full"
    assert 0.8 * SHARE < await count_bytes(cluster, "tool") < 1.5 * SHARE
    oldest = await cluster.http.get(cluster.url + calls[0][0], headers={"x-api-key": "amy"})
    assert len(oldest.json()["result"]) == 65_000
    assert (await run_tool(cluster, cluster.url, "bob"))[1] == "succeeded"
    body = {"model": "tiny", "prompt": [7] * 50_000, "max_tokens": 1}
    for name in ("amy", "bob"):
        headers = {"x-api-key": name, "x-infctl-resume": "on"}
        response = await cluster.http.post(f"{cluster.spare}/v1/completions", json=body, headers=headers)
        assert response.headers["x-infctl-recovery"].endswith("store-full") == (name == "amy")

    await cluster.apply_groups((), tp=1, sim=SIM)
    endpoint = await cluster.endpoint("a")
    (await cluster.tree("a"))[0].kill()
    await cluster.ready("a", above=endpoint.generation)


async def test_large_conversation_evicts_no_other_key(cluster):
    other = await respond(cluster, cluster.url, "bob", "Hello")
    turn = await respond(cluster, cluster.url, "cal", make_large_input(3_000_000))
    for _ in range(33):
        turn = await respond(cluster, cluster.url, "cal", "Go on", previous_response_id=turn)
    await wait_until_stored(cluster, turn)
    assert 3_000_000 < await count_bytes(cluster, "responses/") < 4_500_000
    await respond(cluster, cluster.url, "bob", "Go on", previous_response_id=other)
    await restart_gateway(cluster)
    await respond(cluster, cluster.url, "cal", "Go on", previous_response_id=turn)


@pytest.mark.long
async def test_key_loses_its_own_oldest_responses(cluster):
    oldest = {name: await respond(cluster, cluster.spare, name, "Hello") for name in ("bob", "dee")}
    await wait_until_stored(cluster, oldest["dee"])
    before = (await cluster.store.status()).db_size_in_use
    for _ in range(40):
        newest = await respond(cluster, cluster.url, "dee", make_large_input(1_000_000))

    async def is_evicted():
        return not await cluster.store.get(cluster.keys.response(oldest["dee"][-27:]))

    await until(is_evicted, 30, "the key's oldest response is gone")
    await wait_until_stored(cluster, oldest["bob"])
    assert (await cluster.store.status()).db_size_in_use - before < 2 * SHARE, "history counts"
    await respond(cluster, cluster.url, "dee", "Go on", previous_response_id=newest)


async def test_takeover_of_long_prompt(cluster):
    await assert_takeover(cluster, 150_000, "interval")


@pytest.mark.long
@pytest.mark.timeout(400)
async def test_takeover_of_million_tokens_on_default_etcd(tmp_path):
    async with two_gateways(tmp_path) as cluster:
        await assert_takeover(cluster, 1_000_000, "interval")
        await assert_takeover(cluster, 1_000_000, "sync")


async def assert_takeover(cluster, tokens, mode):
    prompt = random.Random(mode).choices(range(20, 200), k=tokens)
    body = {"model": "tiny", "prompt": prompt, "max_tokens": 100, "temperature": 0, "ignore_eos": True}
    url = f"{cluster.url}/v1/completions"
    expected = (await cluster.http.post(url, json=body)).json()["choices"][0]["text"]
    headers = {"x-infctl-resume": "on", "x-infctl-journal": mode}
    async with cluster.http.stream("POST", url, json=body | {"stream": True}, headers=headers) as response:
        assert "no-takeover" not in response.headers["x-infctl-recovery"]
        request = response.headers["x-infctl-request-id"]
        await anext(response.aiter_lines())
        if mode == "interval":
            await until(lambda: cluster.store.get(cluster.keys.prompt(request)), 30, "the prompt is journalled")
        await restart_gateway(cluster)
    resumed = (await cluster.http.get(f"{cluster.spare}/v1/streams/{request}?stream=false")).json()
    assert resumed["choices"][0]["text"] == expected
    assert resumed["usage"]["prompt_tokens"] == tokens


async def test_deleted_running_response_leaves_etcd(cluster):
    running_on = {"background": True, "max_output_tokens": 5000, "ignore_eos": True}
    headers = {"x-api-key": "eve"}
    for url in (cluster.url, cluster.spare) * 5:
        for text in ("my secret", "my secret " * 2000):
            response = await respond(cluster, cluster.url, "eve", text, **running_on)
            assert (await cluster.http.delete(f"{url}/v1/responses/{response}", headers=headers)).json()["deleted"]
            body = {"model": "tiny", "input": "Go on", "previous_response_id": response, "max_output_tokens": 16}
            turn = await cluster.http.post(f"{cluster.url}/v1/responses", json=body, headers=headers)
            assert turn.status_code == 404
            assert not await count_bytes(cluster, f"tokens/{response[-27:]}")
    await wait_until_stored(cluster, await respond(cluster, cluster.url, "eve", "Hello"))  # after any late write
    stored = (await cluster.store.range("/")).kvs
    assert [kv.key for kv in stored if b"my secret" in kv.value or "@blocks.eve" in kv.key] == []


@pytest.mark.long
async def test_agent_session_is_stored_once(tmp_path):
    """Steps alternate between the gateways. A token counts as four bytes, as an id and as text."""
    ids = random.Random(1).choices(range(20, 200), k=120_000 + 19 * 870)
    headers = {"x-infctl-resume": "on", "x-infctl-journal": "sync"}
    turn = None
    async with two_gateways(tmp_path) as cluster:
        for step, url in enumerate((cluster.url, cluster.spare) * 10):
            body = {"model": "tiny", "prompt": ids[: 120_000 + step * 870], "max_tokens": 2}
            (await cluster.http.post(f"{url}/v1/completions", json=body, headers=headers)).raise_for_status()
            items = make_large_input(4 * (870 if step else 120_000))
            turn = await respond(cluster, url, "amy", items, previous_response_id=turn)
        await wait_until_stored(cluster, turn)
        prompts = await count_bytes(cluster, "responses/@blocks.bob", "prompts/", "tokens/", "streams/")
        conversations = await count_bytes(cluster, "responses/@blocks.amy", "responses/r", "responses/@index")
    distinct = 4 * len(ids)
    assert distinct < prompts <= 2 * distinct
    assert distinct < conversations <= 2 * distinct
