"""`/v1/messages` through a gateway: responses, errors, and the death of a worker or of the gateway."""

import asyncio
import hashlib
import json
import re

import httpx
import pytest
import pytest_asyncio
import yaml

from tests.support.clients.anthropic_events import events_of, message_of
from tests.support.clients.stream_client import until
from tests.support.clusters.cluster import BIN, running

pytestmark = [pytest.mark.faults, pytest.mark.asyncio(loop_scope="module")]

SIM = ("--sim-recite", "--reasoning-parser", "auto", "--tool-call-parser", "auto")
# A stream on `slow` stays in one block for half a minute, so a fault cannot miss it.
SPEEDS = {"slow": ("--sim-decode-seconds", "0.05"), "fast": ("--sim-decode-seconds", "0.002")}
LONG = 'behind the "old" worker \N{GRINNING FACE} 漢字, ' * 24
TOOLS = [{"name": "look", "input_schema": {"type": "object"}}]


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def cluster(tmp_path_factory):
    folder = tmp_path_factory.mktemp("messages")
    keys = [{"name": "amy", "sha256": hashlib.sha256(b"amy-1").hexdigest()}]
    (folder / "keys.yaml").write_text(yaml.safe_dump({"keys": keys}))
    (folder / "gateway.yaml").write_text(yaml.safe_dump({"keysFile": str(folder / "keys.yaml")}))
    gateway = [str(BIN / "infctl-gateway"), "--config", str(folder / "gateway.yaml")]
    restart = {"firstDelaySeconds": 0.3}
    async with running(folder, tuple(SPEEDS), sim=SIM, own=SPEEDS, gateway=gateway, restart=restart) as cluster:
        cluster.gateway_command = gateway
        yield cluster


@pytest_asyncio.fixture(loop_scope="module")
async def http(cluster):
    await cluster.ready(*SPEEDS)
    headers = {"x-api-key": "amy-1", "anthropic-version": "2023-06-01", "x-infctl-group": "fast"}
    async with httpx.AsyncClient(base_url=cluster.url, headers=headers, timeout=120, trust_env=False) as client:
        yield client


def body(output, **more):
    """Return a request that the simulator answers with `output`."""
    messages = [{"role": "user", "content": f"Say exactly: {output}"}]
    return {"model": "tiny", "max_tokens": 4000, "temperature": 0, "messages": messages, "tools": TOOLS, **more}


def call(where):
    return (
        f"<tool_call>\n{json.dumps({'name': 'look', 'arguments': {'where': where}}, ensure_ascii=False)}\n</tool_call>"
    )


def texts(message):
    return [block.get("text") or block.get("thinking") or block["input"]["where"] for block in message["content"]]


async def read(response, received, enough=b"never"):
    assert response.status_code == 200
    async for chunk in response.aiter_bytes():
        received += chunk
        if received.count(enough) > 3 and received.endswith(b"\n\n"):
            return


@pytest.mark.parametrize(
    ("output", "more", "kinds", "reason", "sequence"),
    [
        ("Plain.", {}, ["text"], "end_turn", None),
        (f"<think>So.</think>Yes.{call('up')}", {}, ["thinking", "text", "tool_use"], "tool_use", None),
        ("One two three", {"stop_sequences": [" three"]}, ["text"], "stop_sequence", " three"),
        ("One", {"stop_sequences": ["One"]}, [], "stop_sequence", "One"),
        (LONG, {"max_tokens": 5}, ["text"], "max_tokens", None),
        ("Far more than the context.", {"max_tokens": 10**6}, ["text"], "end_turn", None),
        ('[{"name": "look", "parameters": {}}]', {"tool_choice": {"type": "any"}}, ["tool_use"], "tool_use", None),
    ],
    ids=lambda value: value[:12] if isinstance(value, str) else "",
)
async def test_a_stream_and_a_body_hold_the_same_message(http, output, more, kinds, reason, sequence):
    whole = (await http.post("/v1/messages?beta=true", json=body(output, **more))).json()
    streamed = message_of((await http.post("/v1/messages", json=body(output, stream=True, **more))).content)
    counted = (await http.post("/v1/messages/count_tokens", json=body(output, **more))).json()
    for message in (whole, streamed):
        assert [block["type"] for block in message["content"]] == kinds
        assert (message["stop_reason"], message["stop_sequence"]) == (reason, sequence)
        assert message.pop("id").startswith("msg_") and all(block.pop("id", True) for block in message["content"])
        usage = message.pop("usage")
        assert usage["input_tokens"] + usage["cache_read_input_tokens"] == counted["input_tokens"]
    assert whole == streamed


@pytest.mark.parametrize("path", ["/v1/messages", "/v1/messages/count_tokens"])
async def test_errors_have_anthropics_shape(http, path):
    async def refusal(method="POST", **request):
        response = await http.request(method, path, **request)
        assert response.json()["type"] == "error"
        return response.status_code, response.json()["error"]["type"]

    assert await refusal(content=b'{"model": ') == (400, "invalid_request_error")
    assert await refusal(json=body("x", messages="x")) == (400, "invalid_request_error")
    assert await refusal(json=body("x"), headers={"x-api-key": "wrong"}) == (401, "authentication_error")
    assert await refusal(json=body("x", model="absent")) == (404, "not_found_error")
    assert await refusal("GET") == (405, "invalid_request_error")
    assert "prompt is too long" in (await http.post(path, json=body("word " * 40_000))).json()["error"]["message"]


async def test_a_text_only_model_refuses_images_except_in_tool_results(cluster, http):
    image = {"type": "image", "source": {"type": "url", "url": f"{cluster.admin}/never-fetched"}}
    refused = await http.post("/v1/messages", json=body("x", messages=[{"role": "user", "content": [image]}]))
    assert (refused.status_code, refused.json()["error"]["code"]) == (400, "images_not_supported")

    def with_result(content):
        result = {"type": "tool_result", "tool_use_id": "c", "content": content}
        return body("x", messages=[{"role": "user", "content": [result]}], max_tokens=8)

    noted = await http.post("/v1/messages", json=with_result([image]))
    plain = await http.post("/v1/messages", json=with_result("[omitted: this model accepts no images]"))
    assert noted.json()["content"] == plain.json()["content"] and noted.headers["x-infctl-ignored"] == "images"


async def test_a_failure_in_mid_stream_is_an_error_event(http):
    received = bytearray()
    request = {"json": body(LONG, stream=True), "headers": {"x-infctl-group": "slow"}}
    async with http.stream("POST", "/v1/messages", **request) as response:
        reading = asyncio.create_task(read(response, received))
        await until(lambda: b"text_delta" in received, 30, "text")
        await http.delete(f"/v1/streams/{response.headers['x-infctl-request-id']}")
        await reading
    last = events_of(received)[-1]
    assert (last["type"], last["error"]["type"], last["error"]["code"]) == ("error", "api_error", "cancelled")


async def test_a_worker_dies_inside_reasoning_text_and_a_tool_call(cluster, http):
    parts = {b"thinking_delta": [LONG, "Yes.", "up"], b"text_delta": ["So.", LONG, "up"]}
    parts[b"input_json_delta"] = ["So.", "Yes.", LONG]
    received = {delta: bytearray() for delta in parts}

    async def stream(delta):
        thought, text, where = parts[delta]
        request = body(f"<think>{thought}</think>{text.strip()}{call(where)}", stream=True)
        async with http.stream("POST", "/v1/messages", json=request, headers={"x-infctl-group": "slow"}) as response:
            await read(response, received[delta])

    rank = await cluster.rank("slow", 1)
    streams = asyncio.gather(*map(stream, parts))
    await until(lambda: all(received[delta].count(delta) > 8 for delta in parts), 60, "each is in its long block")
    rank.kill()
    await streams
    for delta, (thought, text, where) in parts.items():
        message = message_of(received[delta])
        assert texts(message) == [thought, text.strip(), where] and message["stop_reason"] == "tool_use"
        assert message["usage"]["infctl"]["recomputed_tokens"]


async def test_another_gateway_continues_inside_a_tool_call(cluster, http):
    """The last test here, because it kills the gateway."""
    other, admin = await cluster.spawn_gateway("gw2", "gw2", cluster.gateway_command)

    async def routes():
        return (await cluster.get(admin + "/v1/status"))["routable"]

    await until(routes, 30, "gw2 routes")
    received = bytearray()
    resumable = {"x-infctl-resume": "on", "x-infctl-journal": "sync", "x-infctl-group": "slow"}
    request = body(f"<think>So.</think>Yes.{call(LONG[:70])}", stream=True)
    async with http.stream("POST", "/v1/messages", json=request, headers=resumable) as response:
        await read(response, received, b"input_json_delta")
        cluster.processes["gateway"].kill()
    *_, last = re.finditer(rb"\nid: (.*)\n\n", received)
    url = f"{other}/v1/streams/{response.headers['x-infctl-request-id']}"
    rest = await http.get(url, headers={"last-event-id": last[1].decode()})
    assert texts(message_of(received[: last.end()] + rest.content)) == ["So.", "Yes.", LONG[:70]]
