"""The gateway promises what a pool can restore, checks every receipt, and restarts what no client has seen."""

import asyncio

import pytest

from tests.support.clients.stream_client import Seen, body, come_back, until, watch
from tests.support.fakes.scripted_engines import WORD

pytestmark = [pytest.mark.faults, pytest.mark.asyncio(loop_scope="module")]

CAPABLE = {"capabilities": ["grammar", "penalties", "seed"]}
GRAMMAR = body(tokens=8, regex="a+")
NOT_STREAMED = {**GRAMMAR, "stream": False, "stream_options": None}


async def start_held(stage, engine, request, path="/v1/completions", **headers):
    """Start a request on `engine`; return its id and its task once it has three tokens."""
    engine.hold(3)
    headers["x-infctl-group"] = engine.record.group
    if request.get("stream"):
        task = asyncio.create_task(watch(stage.cluster.url, request, headers=headers))
    else:
        task = asyncio.create_task(stage.post(path, request, **headers))

    async def begun():
        streams = await stage.cluster.get(stage.cluster.admin + "/v1/streams")
        return [
            name
            for name, stream in streams.items()
            if (stream["group"], stream["committed"]) == (engine.record.group, 3)
        ]

    return (await until(begun, 20, "the request has three tokens"))[0], task


async def contract(stage, request, path="/v1/completions"):
    async with stage.http.post(stage.cluster.url + path, json=request) as response:
        await response.read()
        return response.headers["x-infctl-recovery"]


RESUME = {"x-infctl-resume": "on"}


@pytest.mark.parametrize(
    ("endpoint", "fields", "headers", "seed"),
    [
        (CAPABLE, {"seed": 5}, RESUME, 5),
        (CAPABLE, {"temperature": 0}, RESUME, None),
        (CAPABLE, {}, {}, None),
        (CAPABLE, {}, RESUME | {"x-infctl-journal": "sync"}, None),
        (CAPABLE, {"stream": False, "stream_options": None}, {"idempotency-key": "unseeded"}, None),
        (CAPABLE | {"deterministic": True}, {}, RESUME, None),
        ({}, {}, RESUME, None),
    ],
)
async def test_no_seed_is_added_where_a_takeover_gains_nothing(stage, endpoint, fields, headers, seed):
    engine = await stage.add(**endpoint)
    await watch(stage.cluster.url, body(tokens=2, temperature=1) | fields, headers=headers)
    assert engine.generated[0]["sampling_params"].get("sampling_seed") == seed


def carried(engine):
    return [request["sampling_params"].get("custom_params", {}).get("infctl_k") for request in engine.generated]


def is_whole(seen):
    return (seen.error, seen.broken, seen.text) == (None, [], WORD * 8)


async def test_a_grammar_is_promised_once_the_pool_can_lose_any_group(stage):
    await stage.add(**CAPABLE)
    await stage.add()
    assert await contract(stage, GRAMMAR) == "none; reason=grammar"
    assert await contract(stage, NOT_STREAMED) == "restart-only; reason=grammar"
    await stage.add(**CAPABLE)
    assert await contract(stage, GRAMMAR) == "continuable; reason=endpoint-not-deterministic"
    assert await contract(stage, {**GRAMMAR, "stop_regex": "b"}) == "none; reason=stop-regex"
    beams = {"text": "a", "stream": True, "sampling_params": {"beam_width": 2}}
    assert await contract(stage, beams, "/generate") == "restart-only; reason=beam"


async def test_a_penalty_from_the_models_defaults_is_replayed(stage):
    fields = {**CAPABLE, "sampling_defaults": {"repetition_penalty": 1.05}}
    first = await stage.add(**fields)
    second = await stage.add(**fields)
    chat = {"messages": [{"role": "user", "content": "a"}], "max_tokens": 8}
    _, task = await start_held(stage, first, chat, "/v1/chat/completions")
    await stage.kill(first)
    assert (await task)[1]["choices"][0]["message"]["content"] == WORD * 8
    assert carried(second) == [3] and second.generated[0]["sampling_params"]["repetition_penalty"] == 1.05


@pytest.mark.parametrize("fields", [{"regex": "a+"}, {"frequency_penalty": 1}, {"temperature": 1, "seed": 5}])
async def test_a_replay_passes_over_a_group_without_the_capability(stage, fields):
    first = await stage.add(**CAPABLE)
    unable = await stage.add()
    able = await stage.add(**CAPABLE)
    _, task = await start_held(stage, first, body(tokens=8, **fields))
    await stage.kill(first)
    assert is_whole(await task) and not unable.generated
    assert carried(able) == [None if "seed" in fields else 3]
    assert "logit_bias" not in able.generated[0]["sampling_params"]


@pytest.mark.parametrize("role", ["unified", "prefill", "decode"])
async def test_no_token_is_committed_without_the_receipt_of_every_worker(stage, role):
    first = await stage.add(**CAPABLE)
    _, task = await start_held(stage, first, GRAMMAR)
    roles = ["unified"] if role == "unified" else ["prefill", "decode"]
    workers = {worker_role: await stage.add(**CAPABLE, role=worker_role) for worker_role in roles}
    workers[role].receipts = False
    if role == "prefill":
        workers[role].hold()  # so that the decode worker is first
    await stage.kill(first)
    await until(lambda: all(worker.generated for worker in workers.values()), 20, "the replay is sent")
    workers[role].flowing.set()
    await until(lambda: workers[role].record.launch in withdrawn(stage), 20, "the gateway distrusts the worker")
    last = await stage.add(**CAPABLE)
    assert is_whole(await task) and carried(last) == [3] and carried(workers[role]) == [3]


def withdrawn(stage):
    return "".join(line for line in stage.cluster.log("gateway").splitlines() if "capabilities_withdrawn" in line)


async def test_a_pairs_tokens_wait_for_the_prefill_workers_receipt(stage):
    first = await stage.add(**CAPABLE)
    name, task = await start_held(stage, first, GRAMMAR)
    prefill = await stage.add(**CAPABLE, role="prefill")
    decode_ = await stage.add(**CAPABLE, role="decode")
    prefill.hold()
    await stage.kill(first)

    async def received():
        (info,) = (await stage.cluster.get(f"{stage.cluster.admin}/v1/streams/{name}"))["streams"]
        return info if info["received"] == 8 else None

    assert (await until(received, 20, "the decode worker has sent everything"))["committed"] == 3
    prefill.flowing.set()
    assert is_whole(await task) and carried(prefill) == carried(decode_) == [3]


async def test_refused_replay_tries_another_worker(stage):
    first, refusing, last = [await stage.add(**CAPABLE) for _ in range(3)]
    refusing.refuses = True
    _, task = await start_held(stage, first, GRAMMAR)
    await stage.kill(first)
    assert is_whole(await task) and carried(refusing) == carried(last) == [3]


@pytest.mark.parametrize("why", ["never continuable", "no capable group is left", "no receipt"])
async def test_a_request_that_is_not_streamed_starts_again(stage, why):
    first = await stage.add(**({} if why == "never continuable" else CAPABLE))
    _, task = await start_held(stage, first, {**NOT_STREAMED, "logprobs": 0, "stop": WORD * 9})
    second = await stage.add(**(CAPABLE if why == "no receipt" else {}))
    second.receipts = False
    await stage.kill(first)
    if why == "no receipt":
        await until(lambda: second.generated, 20, "the replay is sent")
        await stage.add()  # `second` is avoided for some seconds
    status, answer = await task
    (choice,) = answer["choices"]
    assert (status, choice["text"], answer["usage"]["completion_tokens"]) == (200, WORD * 8, 8)
    assert choice["logprobs"]["text_offset"] == [len(WORD) * n for n in range(8)] and len(choice["token_ids"]) == 8


async def test_no_restart_after_a_reader_saw_tokens(stage):
    first = await stage.add()
    second = await stage.add()
    name, task = await start_held(stage, first, NOT_STREAMED)
    seen = Seen(headers={"x-infctl-request-id": name})
    reader = asyncio.create_task(come_back(stage.cluster.url, seen))
    await until(lambda: len(seen.ids) == 3, 20, "the reader has the tokens")
    await stage.kill(first)
    assert (await task)[1]["error"]["type"] == (await reader).error["type"] == "not_recoverable"
    assert not second.generated
