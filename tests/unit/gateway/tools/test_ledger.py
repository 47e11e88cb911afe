"""The tool ledger and the SDK's executor, through a whole gateway on an in-memory store."""

import asyncio
import dataclasses
import hashlib
import json
import os
import time
from contextlib import asynccontextmanager
from types import SimpleNamespace

import pytest
from aiohttp.test_utils import TestClient, TestServer

from infctl.client.ops.tools import find_call, resolve_call
from infctl.config.security.access import Access
from infctl.domain.errors import StoreDenied, UsageError
from infctl.domain.ids import stream_id
from infctl.domain.parsing.output import OutputParser, ParserOptions
from infctl.domain.parsing.tool_formats import call_id
from infctl.domain.tools.execution import State
from infctl.ports.store import Delete
from infctl.sdk import (
    RUN_AGAIN,
    AsyncClient,
    Client,
    DeadlinePassed,
    NotRecoverable,
    Overloaded,
    ToolConflict,
    ToolFailed,
    ToolOutcomeUnknown,
    ToolResultNotRecorded,
    ToolResultOmitted,
)
from infctl.sdk.session import StreamRequest, StreamSession
from infctl.store.lost_history import record_loss
from infctl.store.records.tools import ToolData
from infctl_daemon.gateway.errors import ClientError
from tests.support.clients.stream_client import until
from tests.support.clusters.in_process import DEFAULTS, in_process

CLAIM = {"name": "pay", "arguments": {"invoice": 1}}


def new_key(age=0.0):
    return call_id("qwen", stream_id(int((time.time() - age) * 1000), os.urandom(11)), 0, "pay", 0)


class Scene:
    def __init__(self, gateway, http, client):
        self.gateway = gateway
        self.store = gateway.store
        self.keys = gateway.context.keys
        self.http = http
        self.client = client
        self.key = new_key()
        self.runs = []

    async def post(self, path, body, **options):
        response = await self.http.post(f"/v1/tool-executions/{path}", json=body, **options)
        document = await response.json()
        return document["error"]["code"] if response.status != 200 else document

    async def leases(self):
        listed = await self.store.range(self.gateway.context.keys.tool_calls)
        return [kv.lease for kv in listed.kvs if kv.key.endswith("/lease")]

    async def lose_executors(self):
        for lease in await self.leases():
            self.store.expire(lease)

    async def lose(self, prefix):
        await self.store.txn([], [Delete(prefix, prefix=True)])
        await record_loss(self.store, self.keys, time.time() * 1000)

    async def release(self):
        entry = await find_call(self.store, self.keys, self.key, "")
        await resolve_call(self.store, self.keys, entry, State.RELEASED, ToolData(), "")

    def tool(self, outcome="paid", **options):
        async def pay(key, invoice):
            self.runs.append(key)
            if isinstance(outcome, Exception):
                raise outcome
            return await outcome() if callable(outcome) else outcome

        return self.client.tool(**options)(pay)


@asynccontextmanager
async def scene_with(**settings):
    async with (
        in_process(**settings) as gateway,
        TestClient(TestServer(gateway.client_app)) as http,
        AsyncClient(str(http.make_url("")), retries=1, tls=False) as client,
    ):
        yield Scene(gateway, http, client)


@pytest.fixture
async def scene():
    async with scene_with() as scene:
        yield scene


async def test_concurrent_callers_share_one_run(scene, monkeypatch):
    txn = scene.store.txn
    writes = []

    async def write_after_all_have_read(compares, *ops, **options):
        if compares:
            writes.append(ops)
            await until(lambda: len(writes) >= 5, 10, "every claim has found the call unclaimed")
        return await txn(compares, *ops, **options)

    monkeypatch.setattr(scene.store, "txn", write_after_all_have_read)
    release = asyncio.Event()
    pay = scene.tool(release.wait)
    callers = asyncio.gather(*(pay(scene.key, invoice=1) for _ in range(5)))
    await until(lambda: scene.runs, 10, "it runs")
    with pytest.raises(DeadlinePassed):
        await scene.tool(wait=0.05)(scene.key, invoice=1)
    release.set()
    assert await callers == [True] * 5 and scene.runs == [scene.key]


async def test_call_formats_share_one_execution(scene):
    key = scene.key
    function = {"name": "pay", "arguments": '{ "invoice": 1 }'}
    calls = (
        {"id": key, "type": "function", "function": function},
        SimpleNamespace(id="functions.pay:0", idempotency_key=key, function=SimpleNamespace(**function)),
        {"type": "function_call", "id": "fc_1", "call_id": key, **function},
        {"type": "tool_use", "id": key, "name": "pay", "input": {"invoice": 1}},
        {"type": "tool_call", "id": key, "name": "pay", "args": {"invoice": 1}},
    )
    assert [await scene.tool((1, 2))(call) for call in calls] == [[1, 2]] * 5
    assert (await scene.post(key, function))["result"] == [1, 2] and scene.runs == [key]
    for other in (scene.tool()(key, invoice=2), scene.tool(name="refund")(key, invoice=1)):
        with pytest.raises(ToolConflict):
            await other


@pytest.mark.parametrize("change", [{"id": "functions.pay:0"}, {"input": '{"invoice": '}, {"input": {"other": 1}}])
async def test_a_call_that_cannot_run_is_not_claimed(scene, change):
    with pytest.raises(UsageError):
        await scene.tool()({"id": scene.key, "input": {"invoice": 1}, **change})
    assert (await scene.http.get(f"/v1/tool-executions/{scene.key}")).status == 404


@pytest.mark.parametrize(
    ("first", "options", "result", "runs"),
    [
        ({}, {}, None, 0),
        ({}, {"idempotent": True}, None, 0),  # the lost run may not have passed the key on
        ({"idempotent": True}, {"idempotent": True}, "paid", 1),
        ({}, {"compensate": lambda key, invoice: "found"}, "found", 0),
        ({}, {"compensate": lambda key, invoice: RUN_AGAIN}, "paid", 1),
    ],
)
async def test_after_a_lost_executor(scene, first, options, result, runs):
    lost = {"claim_id": (await scene.post(scene.key, CLAIM | first))["claim_id"]}
    await scene.lose_executors()
    if result is None:
        with pytest.raises(ToolOutcomeUnknown):
            await scene.tool(**options)(scene.key, invoice=1)
        assert (await scene.post(f"{scene.key}/result", lost | {"result": "late"}))["result"] == "late"
    else:
        assert await scene.tool(**options)(scene.key, invoice=1) == result
        for path in ("renew", "result"):
            assert await scene.post(f"{scene.key}/{path}", lost) == "tool_claim_lost"
    assert len(scene.runs) == runs


async def test_a_call_whose_claim_etcd_has_lost_waits_for_an_operator(scene):
    pay = scene.tool()
    await pay(scene.key, invoice=1)
    await scene.lose(scene.keys.root)
    for _ in range(2):
        with pytest.raises(ToolOutcomeUnknown, match="lost history"):
            await pay(scene.key, invoice=1)
        assert scene.runs == [scene.key]
        await scene.release()
        await scene.lose(scene.keys.all_tool_data)  # the released call may have run since this snapshot
    with pytest.raises(ToolOutcomeUnknown):
        await pay(scene.key, invoice=1)
    await scene.release()
    assert await pay(scene.key, invoice=1) == "paid"
    assert await pay(new_key(age=-1), invoice=1) == "paid"


async def test_after_lost_history_a_hook_decides_and_no_old_request_restarts(scene):
    await scene.lose(scene.keys.root)
    assert await scene.tool(compensate=lambda key, invoice: "found")(scene.key, invoice=1) == "found"
    assert not scene.runs
    batch = SimpleNamespace(parsing=ParserOptions(tools=[{}]))
    with pytest.raises(ClientError) as refusal:
        await scene.gateway.pipeline.guard.restart(batch, "anyone", new_key(age=1).split("_")[1])
    assert refusal.value.code == "tool_call_claimed"
    await scene.gateway.pipeline.guard.restart(batch, "anyone", new_key(age=-1).split("_")[1])


async def test_a_result_that_the_snapshot_left_out_is_not_taken_for_null(scene):
    await scene.tool()(scene.key, invoice=1)
    await scene.lose(scene.keys.all_tool_data)
    with pytest.raises(ToolResultOmitted):
        await scene.tool()(scene.key, invoice=1)
    assert scene.runs == [scene.key]


async def test_failure_is_final_and_exception_is_unknown(scene):
    for pay in (scene.tool(ToolFailed("declined")), scene.tool(idempotent=True)):
        with pytest.raises(ToolFailed, match="declined"):
            await pay(scene.key, invoice=1)
    key = new_key()
    with pytest.raises(OSError, match="reset"):
        await scene.tool(OSError("reset \udc80"))(key, invoice=1)
    with pytest.raises(ZeroDivisionError):
        await scene.tool(compensate=lambda key, invoice: 1 / 0)(key, invoice=1)
    with pytest.raises(ToolOutcomeUnknown):
        await scene.tool()(key, invoice=1)
    assert scene.runs == [scene.key, key]


@pytest.mark.parametrize("blocking", [False, True])
async def test_a_running_tool_renews_its_lease(scene, blocking):
    async def outlive_the_lease():
        await scene.lose_executors()
        return bool(await until(scene.leases, 10, "a new lease"))

    if not blocking:
        assert await scene.tool(outlive_the_lease, lease=2)(scene.key, invoice=1)
        return
    loop = asyncio.get_running_loop()
    with Client(scene.client.settings.addresses, tls=False) as client:
        with pytest.raises(UsageError, match="AsyncClient"):
            client.tool(outlive_the_lease)
        pay = client.tool(lambda key: asyncio.run_coroutine_threadsafe(outlive_the_lease(), loop).result(), lease=2)
        assert await asyncio.to_thread(pay, scene.key)


@pytest.mark.parametrize("writes", [1, 2])
async def test_an_unconfirmed_write_is_retried_without_a_second_run(scene, writes):
    async def unconfirmed_result():
        scene.store.unclear_writes = writes - 1
        return "paid"

    scene.store.unclear_writes = 1
    assert await scene.tool(unconfirmed_result)(scene.key, invoice=1) == "paid"
    assert (await scene.post(scene.key, CLAIM))["attempts"] == 1 and len(scene.runs) == 1


async def test_the_caller_keeps_a_result_that_etcd_did_not_take(scene):
    async def outage():
        scene.store.unavailable = True
        return "paid"

    with pytest.raises(ToolResultNotRecorded) as raised:
        await scene.tool(outage)(scene.key, invoice=1)
    assert raised.value.result == "paid"


@pytest.mark.parametrize("result", ["x" * 70_000, "x" * 9_000_000, {1}, float("nan"), "\udc80"], ids=range(5))
async def test_a_result_that_cannot_be_stored_still_ends_the_call(scene, result):
    assert await scene.tool(result)(scene.key, invoice=1) is result
    with pytest.raises(ToolResultOmitted):
        await scene.tool(result, idempotent=True)(scene.key, invoice=1)


async def test_records_are_bounded_in_number_and_all_expire():
    async with scene_with(tools=dataclasses.replace(DEFAULTS.tools, max_executions=3)) as scene:
        claims = await asyncio.gather(*(scene.post(new_key(), CLAIM) for _ in range(5)))
        granted = [claim for claim in claims if claim != "tool_ledger_full"]
        assert len(granted) == 3
        with pytest.raises(Overloaded):
            await scene.tool()(scene.key, invoice=1)
        done = await scene.post(f"{granted[0]['key']}/result", {"claim_id": granted[0]["claim_id"]})
        assert done["state"] == "succeeded"
        for lease in {kv.lease for kv in (await scene.store.range("/")).kvs} - {0}:
            scene.store.expire(lease)
        assert [kv.key for kv in (await scene.store.range("/")).kvs] == [scene.keys.tool_history]
        assert await scene.tool()(scene.key, invoice=1) == "paid"
        scene.gateway.budget.share = 0
        assert await scene.post(new_key(), CLAIM) == "tool_ledger_full"


async def test_outcome_is_recorded_without_room_for_its_result(scene):
    async def fill_budget():
        scene.gateway.budget.share = 0
        return "paid"

    assert await scene.tool(fill_budget)(scene.key, invoice=1) == "paid"
    with pytest.raises(ToolResultOmitted):
        await scene.tool()(scene.key, invoice=1)


async def test_bad_requests_claim_nothing(scene):
    for age in (86500, -4000):
        assert await scene.post(new_key(age), CLAIM) == "tool_key_expired"
    for key in ("functions.pay:0", "a1b2c3d4e", scene.key + "0"):
        assert await scene.post(key, CLAIM) == "invalid_request"
    for change in ({"lease_seconds": 0}, {"claim_id": "host-1"}, {"idempotant": True}, {"arguments": None}):
        assert await scene.post(scene.key, CLAIM | change) == "invalid_request"
    assert (await scene.http.get(f"/v1/tool-executions/{scene.key}?wait=nan")).status == 400
    assert (await scene.store.range("/")).kvs == ()


async def test_ledger_is_per_principal_and_not_rate_limited(tmp_path):
    names = ("amy", "amy2")
    keys = [{"name": n, "sha256": hashlib.sha256(n.encode()).hexdigest(), "requestsPerMinute": 1} for n in names]
    (tmp_path / "keys.yaml").write_text(json.dumps({"keys": keys}))
    async with scene_with(access=Access(keys_file=tmp_path / "keys.yaml")) as scene:
        assert await scene.post(scene.key, CLAIM) == "unauthorized"
        claims = [await scene.post(scene.key, CLAIM, headers={"x-api-key": name}) for name in names * 2]
        assert [claim["action"] for claim in claims] == ["run", "run", "none", "none"]


async def test_with_old_roles_claims_fail_and_restarts_work(scene, monkeypatch):
    async def denied(*_, **__):
        raise StoreDenied("permission denied")

    for method in ("txn", "range"):
        monkeypatch.setattr(scene.store, method, denied)
    response = await scene.http.post(f"/v1/tool-executions/{scene.key}", json=CLAIM)
    assert response.status == 503 and "infctl auth init" in await response.text()
    batch = SimpleNamespace(parsing=ParserOptions(tools=[{}]))
    await scene.gateway.pipeline.guard.restart(batch, "anyone", scene.key.split("_")[1])


@pytest.mark.parametrize(
    ("parser", "call"),
    [
        ("qwen", '<tool_call>\n{"name": "pay", "arguments": {"a": 1}}\n</tool_call>'),
        ("mistral", '[TOOL_CALLS]pay[ARGS]{"a": 1}'),
    ],
)
def test_a_call_is_complete_only_at_its_end(parser, call):
    reader = OutputParser(ParserOptions(calls=parser, tools=[{"function": {"name": "pay"}}]))
    reader.feed(call[:-3])
    assert (reader.in_call, reader.complete_calls) == (True, 0)
    reader.feed(call[-3:])
    assert reader.complete_calls == 1


@pytest.mark.parametrize(("delta", "replaces"), [({"tool_calls": [{"index": 0}]}, "r1"), ({"content": "a"}, None)])
def test_the_sdk_names_the_request_whose_calls_it_discards(delta, replaces):
    session = StreamSession(["http://a"], StreamRequest("/v1/chat/completions", b"{}", rewind=True), until=9, retries=1)
    session.call(0)
    session.answered({"x-infctl-request-id": "r1"})
    frames = [{"choices": [{"index": 0, "delta": delta}]}, {"error": {"type": "not_recoverable", "retryable": True}}]
    with pytest.raises(NotRecoverable) as raised:
        list(session.feed(b"".join(b"data: %b\n\n" % json.dumps(frame).encode() for frame in frames)))
    session.again(raised.value, 0, 0)
    assert session.call(0).headers.get("x-infctl-replaces") == replaces
