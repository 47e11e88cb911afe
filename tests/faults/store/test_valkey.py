"""Gateways with request data in Valkey: what clients and operators see, also when it fails or loses writes."""

import asyncio
import json
import signal

import openai
import pytest
import pytest_asyncio

from infctl.ports.store import Delete
from infctl_daemon.gateway.protocols.responses.ids import request_of_response
from tests.faults.store.journalled_streams import ENDLESS, SYNC, TOKENS, can_journal, post, start_gateway, start_stream
from tests.support.clients.stream_client import body, come_back, until, watch
from tests.support.clusters.cluster import BIN, running
from tests.support.clusters.lenient_timers import LIMITS, lenient_timers
from tests.support.store.valkey import running_valkey

pytestmark = [pytest.mark.faults, pytest.mark.asyncio(loop_scope="module"), pytest.mark.timeout(300)]

SIM = ("--sim-decode-seconds", "0.01", "--sim-recite", "--tool-call-parser", "mistral", "--sim-load-seconds", "0")
TURN = {"model": "tiny", "input": "Hello " * 3000, "max_output_tokens": 16}


@pytest_asyncio.fixture(
    scope="module", loop_scope="module", params=["single", pytest.param("cluster", marks=pytest.mark.long)]
)
async def shared(request, tmp_path_factory):
    folder = tmp_path_factory.mktemp("valkey")
    timers = lenient_timers(folder)
    restart = {"firstDelaySeconds": 0.1, "maxDelaySeconds": 0.1, "attempts": 1000}
    async with running_valkey(folder / "valkey", request.param, tls=True) as valkey:
        (folder / "gateway.yaml").write_text(json.dumps({"limits": LIMITS, "requestStore": valkey.settings}))
        async with running(folder, tp=1, sim=SIM, daemon_env=valkey.env, restart=restart, **timers) as cluster:
            cluster.command = timers["gateway"]
            cluster.servers = valkey.servers
            cluster.valkey = valkey.connect()
            cluster.expected = await watch(cluster.url, body(tokens=TOKENS))
            yield cluster
            await cluster.valkey.close()


@pytest_asyncio.fixture(loop_scope="module")
async def cluster(shared):
    await shared.healthy("a", "b")
    await until(lambda: can_journal(shared.url), 60, "the gateway writes to Valkey", every=0.2)
    return shared


async def kill_gateway(cluster, name, *tasks):
    cluster.processes[name].kill()
    cluster.processes[name].wait()
    await asyncio.gather(*tasks, return_exceptions=True)


async def run_cli(cluster, *arguments):
    code, out, err = await cluster.cli(*arguments)
    assert code == 0, out + err
    return out


def configure(cluster, name, value):
    for server in cluster.servers:
        server.client.config_set(name, value)


async def test_requests_write_nothing_to_etcd(cluster):
    before = (await cluster.store.status()).revision
    assert (await watch(cluster.url, body(tokens=5), headers=SYNC | {"idempotency-key": "quiet"})).finish
    assert (await post(f"{cluster.url}/v1/responses", TURN)).status_code == 200
    seen, task = await start_stream(cluster.url, body(tokens=ENDLESS))
    task.cancel()

    async def is_cancel_shown():
        return "stream.cancelled" in await run_cli(cluster, "events", "--for", f"stream/{seen.stream}")

    await until(is_cancel_shown, 30, "the event is listed")
    written = [kv for kv in (await cluster.store.range(cluster.keys.root)).kvs if kv.mod_revision > before]
    assert not [kv.key for kv in written if kv.key.startswith(cluster.keys.request_data) or b"stream/" in kv.value]


@pytest.mark.long
async def test_commands_find_streams(cluster):
    cluster.spawn("watch", [str(BIN / "infctl"), "get", "streams", "--watch"])
    seen, task = await start_stream(cluster.url, body(tokens=ENDLESS), group="a")
    address = f"stream/{seen.stream}"
    for command in (("streams", "show", seen.stream), ("streams", "ls"), ("explain", address)):
        assert seen.stream in await run_cli(cluster, *command)
    assert "DECODING" in (await run_cli(cluster, "dashboard", "--once", "--view", "streams")).upper()
    await run_cli(cluster, "migrate", address, "--to", "group/b", "--yes")
    await run_cli(cluster, "cancel", address, "--yes")
    await task
    assert seen.error["type"] == "cancelled" and not seen.broken

    def is_end_shown():
        return any(seen.stream in line and "CANCELLED" in line.upper() for line in cluster.log("watch").splitlines())

    await until(is_end_shown, 30, "the watch shows the end")
    cluster.processes["watch"].terminate()


@pytest.mark.long
async def test_drain_counts_moved_streams(cluster):
    """It runs before any gateway is killed, whose open records would count as cut."""
    # A stop waits one second for its list of streams. On a busy machine, the first one spends that on imports.
    await run_cli(cluster, "restart", "group/b", "--now", "--yes")
    await cluster.healthy("a", "b")
    _, task = await start_stream(cluster.url, body(tokens=ENDLESS), group="a", headers=SYNC)
    out = await run_cli(cluster, "restart", "group/a", "--now", "--yes")
    task.cancel()
    assert "1 moved" in out


async def test_doctor_checks_eviction(cluster):
    assert "noeviction, " in (await cluster.cli("doctor"))[1]
    configure(cluster, "maxmemory-policy", "allkeys-lru")
    code, out, _ = await cluster.cli("doctor")
    configure(cluster, "maxmemory-policy", "noeviction")
    assert code and "allkeys-lru" in out


@pytest.mark.long
async def test_doctor_reports_a_spent_budget(cluster):
    for server in cluster.servers:
        server.client.config_set("maxmemory", int(server.client.info()["used_memory"] / 0.7))
    _, out, _ = await cluster.cli("doctor")
    configure(cluster, "maxmemory", "1gb")
    assert "raise maxmemory" in out


@pytest.mark.long
async def test_commands_name_a_missing_variable(cluster, monkeypatch):
    monkeypatch.delitem(cluster.env, "INFCTL_REQUEST_STORE_PASSWORD_FILE")
    for command in (("streams", "ls"), ("doctor",)):
        code, out, err = await cluster.cli(*command)
        assert code and "INFCTL_REQUEST_STORE_PASSWORD_FILE" in out + err
    await run_cli(cluster, "get", "groups")


async def test_takeover_with_lost_tokens(cluster):
    url = await start_gateway(cluster, "lossy")
    started = await asyncio.gather(*(start_stream(url, body(tokens=TOKENS), headers=SYNC) for _ in range(2)))
    (intact, regenerated), tasks = zip(*started, strict=True)
    client = openai.AsyncOpenAI(base_url=f"{url}/v1", api_key="none", max_retries=0)
    cursors = {}
    for _ in range(2):
        text = "Say exactly: " + "9" * 5000
        async with await client.responses.create(model="tiny", input=text, background=True, stream=True) as events:
            received = [await anext(events) for _ in range(15)]
            cursors[events.response.headers["x-infctl-request-id"]] = received[0].response.id
    await kill_gateway(cluster, "lossy", *tasks)
    whole, cut = cursors
    lost = [Delete(cluster.keys.request_tokens(request), prefix=True) for request in (regenerated.stream, cut)]
    await cluster.valkey.txn([], lost)

    for seen in await asyncio.gather(come_back(cluster.url, intact), come_back(cluster.url, regenerated)):
        assert (seen.ids, seen.broken, seen.error) == (cluster.expected.ids, [], None)
    async with client.with_options(base_url=f"{cluster.url}/v1") as client:
        async with await client.responses.retrieve(cursors[whole], stream=True, starting_after=14) as events:
            assert (await anext(events)).sequence_number == 15
        with pytest.raises(openai.ConflictError, match="from the start"):
            await client.responses.retrieve(cursors[cut], stream=True, starting_after=14)
        for response in cursors.values():
            await client.responses.cancel(response)


async def test_lost_idempotency_key_runs_no_tool_twice(cluster):
    output = '[TOOL_CALLS] [{"name": "pay", "arguments": {}}, {"name": "pay", "arguments": {}}]'
    chat = {
        "model": "tiny",
        "messages": [{"role": "user", "content": f"Say exactly: {output}"}],
        "tools": [{"type": "function", "function": {"name": "pay", "parameters": {"type": "object"}}}],
    }

    async def claim_calls(key):
        response = await post(f"{cluster.url}/v1/chat/completions", chat, {"idempotency-key": key})
        calls = f"{cluster.url}/v1/tool-executions/call_{response.headers['x-infctl-request-id']}"
        claims = await asyncio.gather(*(post(f"{calls}_{n}", {"name": "pay", "arguments": "{}"}) for n in range(2)))
        return [claim.json().get("action") or claim.json()["error"]["code"] for claim in claims]

    assert await claim_calls("rent") == ["run", "run"]
    await cluster.valkey.txn([], [Delete(kv.key) for kv in (await cluster.valkey.range(cluster.keys.idems)).kvs])
    assert await claim_calls("rent") == ["tool_call_superseded"] * 2
    assert await claim_calls("water") == ["run", "run"]


async def test_retry_runs_after_a_write_of_its_key_half_failed(cluster):
    """The key is stored but cannot be added to its lease, as when only the lease's shard is down."""
    request = {"model": "tiny", "prompt": "Hello", "max_tokens": 2}

    def change_permission(rule):
        for server in cluster.servers:
            server.client.execute_command("ACL", "SETUSER", server.client.acl_whoami(), rule)

    async def send():
        return await post(f"{cluster.url}/v1/completions", request, {"idempotency-key": "half"})

    change_permission("-sadd")
    try:
        assert (await send()).status_code == 503
    finally:
        change_permission("+sadd")
    await asyncio.sleep(1)  # its Retry-After
    retry = await send()
    assert retry.status_code == 200, retry.text


async def test_data_in_etcd_is_still_read(cluster):
    url = await start_gateway(cluster, "on-etcd", [str(BIN / "infctl-gateway")])
    turn = (await post(f"{url}/v1/responses", TURN)).json()
    keyed = await watch(url, body(tokens=5), headers=SYNC | {"idempotency-key": "before"})
    await until(lambda: cluster.store.get(cluster.keys.response(request_of_response(turn["id"]))), 30, "it is stored")
    for number, urls in enumerate([(cluster.url, url), (url, cluster.url)]):
        repeats = [await watch(at, body(tokens=5), headers={"idempotency-key": f"during-{number}"}) for at in urls]
        assert repeats[0].stream == repeats[1].stream and repeats[1].finish, "it ran once"
    seen, task = await start_stream(url, body(tokens=TOKENS), headers=SYNC)
    await kill_gateway(cluster, "on-etcd", task)
    await cluster.store.txn([], [Delete(cluster.keys.gateway("on-etcd"))])  # as if expired

    url = await start_gateway(cluster, "switched")
    await come_back(url, seen)
    assert (seen.ids, seen.broken, seen.error) == (cluster.expected.ids, [], None)
    assert (await watch(url, body(tokens=5), headers={"idempotency-key": "before"})).stream == keyed.stream
    following = (await post(f"{url}/v1/responses", TURN | {"input": "More", "previous_response_id": turn["id"]})).json()
    assert following["usage"]["input_tokens"] > turn["usage"]["input_tokens"]
    await until(lambda: cluster.valkey.get(cluster.keys.response(request_of_response(following["id"]))), 30, "stored")
    await kill_gateway(cluster, "switched")

    await cluster.store.txn([], [Delete(prefix, prefix=True) for prefix in cluster.keys.request_data])  # as if expired
    last = await post(f"{cluster.url}/v1/responses", TURN | {"input": "More", "previous_response_id": following["id"]})
    assert last.status_code == 200, last.text


@pytest.mark.parametrize(
    "fault", [pytest.param("frozen", marks=pytest.mark.long), "full", pytest.param("down", marks=pytest.mark.long)]
)
async def test_requests_survive_without_the_store(cluster, fault):
    for server in cluster.servers:
        if fault == "frozen":
            server.process.send_signal(signal.SIGSTOP)
        elif fault == "full":
            server.client.config_set("maxmemory", 1)
        else:
            server.kill()
    try:
        rank = (await cluster.tree("a"))[0]
        seen, task = await start_stream(cluster.url, body(tokens=TOKENS), group="a", headers={"x-infctl-resume": "on"})
        rank.kill()
        await task
        assert (seen.ids, seen.broken, seen.error) == (cluster.expected.ids, [], None)
        assert (await post(f"{cluster.url}/v1/responses", TURN)).status_code == 200
        keyed = await watch(cluster.url, body(tokens=5), headers={"idempotency-key": fault})
        assert keyed.status in (429, 503) and keyed.error["retryable"]
        if fault == "down":
            assert "RequestStoreUnavailable" in (await cluster.cli("streams", "ls"))[2]
            await run_cli(cluster, "describe", "group/b")
            assert "streams are not current" in await run_cli(cluster, "dashboard", "--once")
    finally:
        for server in cluster.servers:
            await server.start() if fault == "down" else server.process.send_signal(signal.SIGCONT)
        configure(cluster, "maxmemory", "1gb")
    await until(lambda: can_journal(cluster.url), 60, "the journal works again", every=0.2)
