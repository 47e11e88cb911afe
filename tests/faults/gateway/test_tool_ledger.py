"""Tool calls take effect once, whichever process is killed, and a claimed call is never generated again."""

import asyncio
import json
import sys
import threading
from subprocess import PIPE

import httpx
import openai
import pytest
import pytest_asyncio
from tokenizers import Tokenizer

from infctl.adapters.free_port import free_port
from infctl.ports.store import Delete
from infctl.sdk import RUN_AGAIN, AsyncClient, DeadlinePassed, ToolConflict, ToolFailed, ToolOutcomeUnknown, Unavailable
from infctl.store.codec import decode, encode
from infctl.store.records.streams import SegmentRecord
from tests.support.clients import paying_agent
from tests.support.clients.anthropic_events import events_of
from tests.support.clients.paying_agent import sql
from tests.support.clients.stream_client import until
from tests.support.clusters.cluster import running
from tests.support.clusters.lenient_timers import LIMITS, lenient_timers

pytestmark = [pytest.mark.faults, pytest.mark.asyncio(loop_scope="module")]

# Mistral's call ids cannot be keys, so this also covers the field that carries them.
SIM = ("--sim-recite", "--tool-call-parser", "mistral", "--sim-load-seconds", "0")
FIRST = '[TOOL_CALLS] [{"name": "pay", "arguments": {"invoice": 1}}'
ONE_CALL = FIRST + "]"
TWO_CALLS = FIRST + ', {"name": "pay", "arguments": {"invoice": 2, "note": "' + "9" * 600 + '"}}]'
SCHEMA = {"type": "object"}


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def shared(tmp_path_factory):
    folder = tmp_path_factory.mktemp("tools")
    port = free_port()
    timers = lenient_timers(folder)
    limits = {**LIMITS, "detachGraceSeconds": 100}
    (folder / "gateway.yaml").write_text(json.dumps({"limits": limits}))
    own = {
        "slow": ("--sim-decode-seconds", "0.01", "--sim-admin-port", str(port)),
        "fast": ("--sim-decode-seconds", "0.0002"),
    }
    restart = {"firstDelaySeconds": 0.1, "maxDelaySeconds": 0.1, "attempts": 1000}
    async with running(folder, tuple(own), tp=1, sim=SIM, own=own, restart=restart, **timers) as cluster:
        cluster.command = timers["gateway"]
        cluster.fault_url = f"http://127.0.0.1:{port}/fault"
        cluster.spare, _ = await cluster.spawn_gateway("gw2", "gw2", cluster.command)

        async def spare_serves():
            return len((await cluster.get(f"{cluster.spare}/ready"))["groups"]) == 2

        await until(spare_serves, 30, "the second gateway is ready")
        yield cluster


@pytest_asyncio.fixture(loop_scope="module")
async def cluster(shared):
    if shared.processes["gateway"].poll() is not None:
        await shared.start_gateway(shared.command)
    await shared.healthy("slow", "fast")
    return shared


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def http():
    async with httpx.AsyncClient(headers={"x-infctl-group": "fast"}, timeout=120, trust_env=False) as client:
        yield client


@pytest_asyncio.fixture(loop_scope="module")
async def client(cluster):
    async with AsyncClient(cluster.spare, tls=False) as client:
        yield client


@pytest.fixture
def database(tmp_path):
    return str(tmp_path / "bank.db")


def chat(output, **more):
    """Return a chat that the simulator answers with `output`."""
    messages = [{"role": "user", "content": f"Say exactly: {output}"}]
    tools = [{"type": "function", "function": {"name": "pay", "parameters": SCHEMA}}]
    return {"model": "tiny", "temperature": 0, "max_tokens": 1000, "messages": messages, "tools": tools, **more}


def payer(client, database):
    @client.tool
    async def pay(key, invoice):
        if not invoice:
            raise TimeoutError("the bank did not respond")
        return sql(database, "insert into payments values (?, ?) returning rowid", key, invoice)[0][0]

    return pay


def token_count(cluster, text):
    return len(Tokenizer.from_file(str(cluster.folder / "model" / "tokenizer.json")).encode(text).ids)


def kill_gateway(cluster):
    cluster.processes["gateway"].kill()
    cluster.processes["gateway"].wait()


KILLS = [
    # the ledger does not involve the worker, so two of its steps suffice for a quick run
    pytest.param(victim, step, marks=[pytest.mark.long] * (victim == "worker" and step in ("claimed", "recorded")))
    for victim in ("worker", "gateway", "executor")
    for step in ("streaming", "claimed", "paid", "recorded")
]


@pytest.mark.parametrize(("victim", "step"), KILLS)
async def test_a_kill_neither_repeats_nor_loses_a_payment(cluster, http, database, victim, step):
    agents = []

    async def start_agent(stop_at):
        argv = (paying_agent.__file__, database, stop_at, json.dumps(chat(TWO_CALLS)), cluster.url, cluster.spare)
        agents.append(await asyncio.create_subprocess_exec(sys.executable, *argv, stdin=PIPE, stdout=PIPE))
        return agents[-1]

    async def set_pace(factor, **when):
        for fault in ({"kind": "clear"}, {"kind": "slow", "factor": factor, **when}):
            (await http.post(cluster.fault_url, json=fault)).raise_for_status()

    # From the token that the agent waits for, the rest of the response would take minutes.
    needed = FIRST.partition(' "arguments"')[0] if step == "streaming" else FIRST + ","
    await set_pace(20, tokens=token_count(cluster, needed) + 2, call=True)
    try:
        agent = await start_agent(step)
        key = (await agent.stdout.readline()).decode().strip()
        if victim == "worker":
            (await cluster.tree("slow"))[0].kill()
        else:
            if victim == "gateway":
                kill_gateway(cluster)
            else:
                agent.kill()
                agent = await start_agent("")
            await set_pace(0.02)
        results = json.loads((await agent.communicate(b"\n"))[0])
    finally:
        for agent in agents:
            if agent.returncode is None:
                agent.kill()
            await agent.communicate()

    request = key.split("_")[1]
    keys = [f"call_{request}_0", f"call_{request}_1"]
    assert sql(database, "select key, invoice from payments") == [(key, 1), (keys[1], 2)]
    assert results == {keys[0]: {"receipt": 1}, keys[1]: {"receipt": 2}}
    recorded = [(await http.get(f"{cluster.spare}/v1/tool-executions/{call_key}")).json() for call_key in keys]
    assert {execution["key"]: execution["result"] for execution in recorded} == results
    assert recorded[0]["attempts"] == (2 if victim == "executor" and step in ("claimed", "paid") else 1)

    async def recovered():
        record = await cluster.stream(request)
        return {"worker": record.migrations > 0, "gateway": record.term == 2, "executor": True}[victim]

    await until(recovered, 30, "the stream's record shows the fault")


async def test_every_api_carries_the_key(cluster, client, http, database):
    pay = payer(client, database)
    body = chat(ONE_CALL)
    headers = {"x-infctl-group": "fast"}
    async with openai.AsyncOpenAI(base_url=f"{cluster.url}/v1", api_key="none", default_headers=headers) as ai:
        completion = await ai.chat.completions.create(n=2, **body)
        tools = [{"type": "function", "name": "pay", "parameters": SCHEMA}]
        response = await ai.responses.create(model="tiny", input=body["messages"], tools=tools, temperature=0)
    body["tools"] = [{"name": "pay", "input_schema": SCHEMA}]
    message = (await http.post(f"{cluster.url}/v1/messages", json=body)).json()
    calls = [*(choice.message.tool_calls[0] for choice in completion.choices), *response.output, *message["content"]]

    assert [await pay(call) for call in calls * 2] == [1, 2, 3, 4] * 2
    chat_id, response_id, message_id = (full_id[-27:] for full_id in (completion.id, response.id, message["id"]))
    streams = (f"{chat_id}00", f"{chat_id}01", response_id, message_id)
    assert sql(database, "select key from payments") == [(f"call_{stream}_0",) for stream in streams]
    streamed = await http.post(f"{cluster.url}/v1/messages", json={**body, "stream": True})
    block = events_of(streamed.content)[1]["content_block"]
    assert block["idempotency_key"] == f"call_{streamed.headers['x-infctl-request-id']}_0"


async def generate(http, url, **headers):
    """Return the request id and the tool call of a new chat."""
    response = await http.post(f"{url}/v1/chat/completions", json=chat(ONE_CALL), headers=headers)
    return response.headers["x-infctl-request-id"], response.json()["choices"][0]["message"]["tool_calls"][0]


@pytest.mark.parametrize("ending", ["client closes", "loop ends"])
async def test_cancelled_blocking_tool_pays_once(cluster, client, http, database, ending):
    _, call = await generate(http, cluster.url)
    started = threading.Event()
    timed_out = threading.Event()
    bank_responds = threading.Event()

    def pay(key, invoice):
        if not started.is_set():
            started.set()
            bank_responds.wait(60)
        return sql(database, "insert into payments values (?, ?) returning rowid", key, invoice)[0][0]

    async def give_up():
        impatient = AsyncClient(cluster.url, tls=False)
        impatient.http.headers["connection"] = "close"  # no socket outlives the loop
        payment = asyncio.create_task(impatient.tool(pay, lease=3)(call))
        await until(started.is_set, 30, "the tool runs")
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(payment, 0.01)
        timed_out.set()
        if ending == "client closes":
            await impatient.close()

    first_caller = asyncio.create_task(asyncio.to_thread(asyncio.run, give_up()))
    try:
        await until(timed_out.is_set, 30, "the first caller gives up")
        with pytest.raises(DeadlinePassed):
            await client.tool(pay, compensate=lambda key, invoice: RUN_AGAIN, wait=4.5)(call)
    finally:
        bank_responds.set()
        await first_caller
    assert await client.tool(pay)(call) == 1
    assert len(sql(database, "select * from payments")) == 1


def assert_refused(response):
    assert (response.status_code, response.json()["error"]["code"]) == (409, "tool_call_claimed")


async def test_a_claim_and_a_restart_exclude_each_other(cluster, client, http, database):
    pay = payer(client, database)
    resume = {"x-infctl-resume": "on"}
    (request, call), (unclaimed, unclaimed_call) = [await generate(http, cluster.url, **resume) for _ in range(2)]
    await pay(call)

    diverged = {"last-event-id": "3-00000000"}
    for url in (cluster.url, cluster.spare):
        for query in ("", "?rewind=true"):
            assert_refused(await http.get(f"{url}/v1/streams/{request}{query}", headers=diverged))
    assert (await http.get(f"{cluster.url}/v1/streams/{unclaimed}?rewind=true", headers=diverged)).status_code == 200
    assert (await http.get(f"{cluster.url}/v1/streams/{request}")).status_code == 200, "the same output is harmless"

    replaces = {"x-infctl-replaces": request}
    assert_refused(await http.post(f"{cluster.spare}/v1/chat/completions", json=chat(ONE_CALL), headers=replaces))
    await generate(http, cluster.spare, **{"x-infctl-replaces": unclaimed})
    with pytest.raises(ToolConflict, match="restarted"):
        await pay(unclaimed_call)
    assert len(sql(database, "select * from payments")) == 1


async def test_a_takeover_does_not_regenerate_a_claimed_call(cluster, client, http, database):
    journalled = {"x-infctl-resume": "on", "x-infctl-journal": "sync"}
    request, call = await generate(http, cluster.url, **journalled, **{"idempotency-key": "rent"})
    unclaimed, unclaimed_call = await generate(http, cluster.url, **journalled)
    kill_gateway(cluster)
    # as if it had died before it wrote their tokens
    await cluster.store.txn(
        [], [Delete(cluster.keys.request_tokens(request_id), prefix=True) for request_id in (request, unclaimed)]
    )
    await payer(client, database)(call)

    assert_refused(await http.get(f"{cluster.spare}/v1/streams/{request}"))
    headers = {"idempotency-key": "rent"}
    again = await http.post(f"{cluster.spare}/v1/chat/completions", json=chat(ONE_CALL), headers=headers)
    assert_refused(again)
    assert again.headers["x-should-retry"] == "false"
    taken = (await http.get(f"{cluster.spare}/v1/streams/{unclaimed}?stream=false")).json()
    assert taken["choices"][0]["message"]["tool_calls"] == [unclaimed_call]


async def test_a_refused_rerun_supersedes_the_old_call_and_can_be_retried(cluster, client, http, database):
    headers = {"idempotency-key": "deposit", "x-infctl-journal": "off"}
    request, old_call = await generate(http, cluster.url, **headers)
    await until(lambda: cluster.store.get(cluster.keys.stream(request)), 30, "the request is recorded")
    kill_gateway(cluster)  # without a journal, the response is lost
    pay = payer(client, database)

    bad_headers = {**headers, "x-infctl-replaces": "nonsense"}  # checked only after the key is bound again

    async def repeat():
        """If the request's end was recorded before the kill, the key stays bound for a few seconds."""
        response = await http.post(f"{cluster.spare}/v1/chat/completions", json=chat(ONE_CALL), headers=bad_headers)
        return response.status_code != 503 and response

    refused = await until(repeat, 60, "the key is free")
    assert refused.status_code == 400, refused.text
    with pytest.raises(ToolConflict, match="restarted"):
        await pay(old_call)

    _, new_call = await generate(http, cluster.spare, **headers)
    await pay(new_call)
    assert len(sql(database, "select * from payments")) == 1


async def test_a_takeover_continues_from_the_end_of_a_claimed_call(cluster, client, http, database):
    request, call = await generate(http, cluster.url, **{"x-infctl-resume": "on", "x-infctl-journal": "sync"})
    kill_gateway(cluster)
    # a client can run the call before the end token
    delivered = token_count(cluster, ONE_CALL)
    for kv in (await cluster.store.range(cluster.keys.request_tokens(request))).kvs:
        segment = decode(SegmentRecord, kv.value)
        ids = segment.ids[: max(0, delivered - segment.start)]
        await cluster.store.put(kv.key, encode(SegmentRecord(start=segment.start, ids=ids)))
    await payer(client, database)(call)

    taken = await http.get(f"{cluster.spare}/v1/streams/{request}?stream=false")
    assert taken.status_code == 200 and taken.json()["choices"][0]["message"]["tool_calls"] == [call]


async def test_an_operator_resolves_unknown_outcomes(cluster, client, http, database):
    pay = payer(client, database)
    request, _ = await generate(http, cluster.url)
    paid, refused, released = keys = [f"call_{request}_{number}" for number in range(3)]
    for key in keys:
        for expected in (TimeoutError, ToolOutcomeUnknown):
            with pytest.raises(expected, match="the bank did not respond"):
                await pay(key, invoice=0)

    listed = json.loads((await cluster.cli("tools", "ls", "--state", "unknown", "-o", "json"))[1])
    assert sorted(item["metadata"]["name"] for item in listed["items"]) == keys
    _, page, _ = await cluster.cli("tools", "show", paid)
    assert '{"invoice":0}' in page and "the bank did not respond" in page and f"resolve {paid} --release" in page

    async def resolve(*args):
        return (await cluster.cli("tools", "resolve", *args))[:2]

    for outcome in ("succeeded", "unchanged"):
        assert await resolve(paid, "--succeeded", "--result", "17", "--yes") == (0, f"{paid} {outcome}\n")
    assert await resolve(paid, "--release", "--confirm", paid) == (6, "")
    assert await resolve(refused, "--failed", "-m", "withdrawn", "--yes") == (0, f"{refused} failed\n")
    assert await resolve(released, "--release", "--yes") == (2, "")
    assert await resolve(released, "--release", "--confirm", released) == (0, f"{released} released\n")

    assert await pay(paid, invoice=0) == 17
    with pytest.raises(ToolFailed, match="withdrawn"):
        await pay(refused, invoice=0)
    with pytest.raises(TimeoutError):
        await pay(released, invoice=0)
    assert [event.subject for event in await cluster.events("tool.resolved")] == [f"tool/{key}" for key in keys]
    _, table, _ = await cluster.cli("tools", "ls", "--no-headers")
    assert [paid, "succeeded", "pay", "anyone", "1"] in [line.split()[:5] for line in table.splitlines()]


async def test_nothing_runs_while_etcd_is_away(cluster, client, http, database):
    _, call = await generate(http, cluster.url)
    cluster.etcd.freeze()
    try:
        async with AsyncClient(cluster.spare, retries=0, tls=False) as impatient:
            with pytest.raises(Unavailable, match="needs etcd"):
                await payer(impatient, database)(call)
    finally:
        cluster.etcd.thaw()
    assert sql(database, "select * from payments") == []
    assert await payer(client, database)(call) == 1
