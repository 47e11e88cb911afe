"""Images in the three chat APIs, through a gateway. Image URLs name only servers that these tests start."""

import asyncio
import base64
import re
from collections import Counter
from types import SimpleNamespace

import httpx
import pytest
import pytest_asyncio
import yaml
from aiohttp import web
from aiohttp.test_utils import TestServer

from infctl.adapters.free_port import free_ports
from infctl_daemon.engine.sim.model import IMAGE, write_model
from tests.support.clients.frames import parse_frames
from tests.support.clients.stream_client import until
from tests.support.clusters.cluster import BIN, running
from tests.support.inputs.images import data_url, image, picture, text, tool_turn, user

pytestmark = [pytest.mark.faults, pytest.mark.asyncio(loop_scope="module"), pytest.mark.timeout(240)]

CHAT = "/v1/chat/completions"
RESPONSES = "/v1/responses"
MESSAGES = "/v1/messages"
CONTEXT = 1000
LIMITS = {"maxCount": 4, "maxBytes": 2_000_000, "maxPixels": 1_000_000, "maxTotalPixels": 2_000_000}
CAT = picture(1)  # 12 tokens, as is DOG
DOG = picture(2)
LARGE = picture(3, (560, 560), "JPEG")  # 400 tokens


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def site():
    """Two servers of the same files, of which only `allowed` is on the gateway's list. `hits` counts their requests."""
    hits = Counter()

    async def serve(request):
        hits[str(request.url)] += 1
        if "to" in request.query:
            raise web.HTTPFound(request.query["to"])
        if request.path == "/loop":
            raise web.HTTPFound("loop")
        files = {"/cat": CAT, "/page": b"<html>", "/huge": bytes(LIMITS["maxBytes"] + 1)}
        return web.Response(body=files.get(request.path), status=200 if request.path in files else 404)

    apps = web.Application(), web.Application()
    for app in apps:
        app.router.add_get("/{name}", serve)
    async with TestServer(apps[0]) as allowed, TestServer(apps[1]) as other:
        yield SimpleNamespace(
            allowed=f"http://127.0.0.1:{allowed.port}", other=f"http://127.0.0.1:{other.port}", hits=hits
        )


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def cluster(tmp_path_factory, site):
    folder = tmp_path_factory.mktemp("images")
    write_model(folder / "model", context=CONTEXT, vision=True)
    config = {"mediaUrlHosts": [site.allowed.removeprefix("http://")], "images": LIMITS, "logLevel": "debug"}
    (folder / "gateway.yaml").write_text(yaml.safe_dump(config))
    gateway = [str(BIN / "infctl-gateway"), "--config", str(folder / "gateway.yaml")]
    ports = dict(zip("ab", free_ports(2), strict=True))
    own = {group: ("--sim-admin-port", str(port)) for group, port in ports.items()}
    async with running(folder, tp=1, sim=("--sim-decode-seconds", "0.001"), own=own, gateway=gateway) as cluster:
        cluster.inject = {group: f"http://127.0.0.1:{port}/fault" for group, port in ports.items()}
        yield cluster


@pytest_asyncio.fixture(loop_scope="module")
async def http(cluster):
    await cluster.ready("a", "b")
    async with httpx.AsyncClient(base_url=cluster.url, timeout=120, trust_env=False) as client:
        yield client


def chat(*parts, **more):
    return {"model": "tiny", "messages": [user(*parts)], "max_tokens": 16, "temperature": 0, **more}


def request(path, source, *, in_result=False):
    """Return the same conversation in each API. `source` is a file or a URL."""
    url = data_url(source) if isinstance(source, bytes) else source
    if path == CHAT:
        return chat(messages=tool_turn(image(url))) if in_result else chat(text("Look."), image(url))
    if path == RESPONSES:
        part = {"type": "input_image", "image_url": url, "detail": "auto"}
        items = [user({"type": "input_text", "text": "Look."}, *([] if in_result else [part]))]
        call = {"type": "function_call", "call_id": "c1", "name": "look", "arguments": "{}"}
        items += [call, {"type": "function_call_output", "call_id": "c1", "output": [part]}] if in_result else []
        return {"model": "tiny", "input": items, "max_output_tokens": 16, "temperature": 0}
    inline = {"type": "base64", "media_type": "image/png", "data": url.partition(",")[2]}
    block = {"type": "image", "source": inline if url.startswith("data:") else {"type": "url", "url": url}}
    call = {"role": "assistant", "content": [{"type": "tool_use", "id": "c1", "name": "look", "input": {}}]}
    result = user({"type": "tool_result", "tool_use_id": "c1", "content": [block]})
    return chat(messages=[user(text("Look.")), call, result]) if in_result else chat(text("Look."), block)


async def answer(http, path, body, **headers):
    """Return the text and the prompt's length."""
    response = await http.post(path, json=body, headers=headers)
    assert response.status_code == 200, response.text
    reply = response.json()
    usage = response.json()["usage"]
    if path == CHAT:
        return reply["choices"][0]["message"]["content"], usage["prompt_tokens"]
    if path == RESPONSES:
        return reply["output"][0]["content"][0]["text"], usage["input_tokens"]
    return reply["content"][0]["text"], usage["input_tokens"] + usage["cache_read_input_tokens"]


async def refusal(http, body, path=CHAT):
    response = await http.post(path, json=body)
    assert response.status_code == 400, response.text
    return response.json()["error"]["code"], response.json()["error"]["message"]


@pytest.mark.parametrize("in_result", [False, True])
@pytest.mark.parametrize("path", [CHAT, RESPONSES, MESSAGES])
async def test_each_api_shows_the_model_its_image(http, site, path, in_result):
    cat = await answer(http, CHAT, request(CHAT, CAT, in_result=in_result))
    assert await answer(http, path, request(path, CAT, in_result=in_result)) == cat
    assert await answer(http, path, request(path, f"{site.allowed}/cat", in_result=in_result)) == cat
    assert (await answer(http, path, request(path, DOG, in_result=in_result)))[0] != cat[0]
    assert (await answer(http, path, request(path, LARGE, in_result=in_result)))[1] == cat[1] - 12 + 400


async def test_images_as_clients_encode_them(http):
    cat = await answer(http, CHAT, chat(image(CAT)))
    wrapped = base64.encodebytes(CAT).decode()
    bare = base64.urlsafe_b64encode(CAT).decode().rstrip("=")
    for part in (image(f"data:image/jpeg;base64,{wrapped}"), image(bare), {"type": "image_url", "image_url": bare}):
        assert await answer(http, CHAT, chat(part)) == cat
    for form in ("JPEG", "WEBP", "GIF", "BMP", "TIFF", "JPEG2000"):
        assert (await answer(http, CHAT, chat(image(picture(form=form)))))[1] == cat[1]


async def test_images_count_against_the_context(http):
    body = request(MESSAGES, LARGE)
    _, prompt = await answer(http, MESSAGES, body)
    assert (await http.post(f"{MESSAGES}/count_tokens", json=body)).json() == {"input_tokens": prompt}
    for too_long in (
        chat(image(LARGE), max_tokens=700),
        chat(*[image(LARGE)] * 3),
        chat(image(picture(size=(999, 999), form="JPEG"))),
    ):
        assert (await refusal(http, too_long))[0] == "context_length_exceeded"
    two = [image(LARGE)] * 2
    usage = (await http.post(CHAT, json=chat(*two, max_tokens=None))).json()["usage"]
    assert CONTEXT - 8 <= usage["total_tokens"] <= CONTEXT
    blocks = body["messages"][0]["content"] * 2
    stopped = (await http.post(MESSAGES, json=chat(*blocks, max_tokens=900))).json()["stop_reason"]
    assert stopped == "model_context_window_exceeded"


async def test_truncation_drops_an_image_with_its_message(http):
    old, new = (request(RESPONSES, file) for file in (picture(size=(840, 840), form="JPEG"), LARGE))
    both = {**new, "input": old["input"] + new["input"], "truncation": "auto"}
    assert await answer(http, RESPONSES, both) == await answer(http, RESPONSES, new)


async def test_bad_images_are_refused_before_they_run(cluster, http):
    (file := cluster.folder / "cat.png").write_bytes(CAT)
    for source in (CAT[:-500], b"not an image", picture(form="EPS"), str(file), f"file://{file}", "data:,"):
        code, message = await refusal(http, chat(image(CAT), image(source)))
        assert code == "invalid_image" and message.startswith("image 2 ")
    assert "aspect ratio" in (await refusal(http, chat(image(picture(size=(900, 2))))))[1]
    for key, files in {
        "maxCount": [CAT] * 5,
        "maxBytes": [picture(size=(600, 600))] * 2,
        "maxPixels": [picture(size=(1001, 1000), form="JPEG")[:2000]],  # the header is enough
        "maxTotalPixels": [picture(size=(900, 900), form="JPEG")] * 3,
    }.items():
        code, message = await refusal(http, chat(*map(image, files)))
        assert code == "field_too_large" and f"images.{key}" in message
    hidden = chat(messages=[{"role": "system", "content": [image(CAT)]}, user(text("And?"))])
    assert (await refusal(http, hidden))[0] == "template_refused"


async def test_a_placeholder_is_neither_typed_nor_generated(http):
    (token,) = (await http.post("/tokenize", json={"prompt": IMAGE})).json()["tokens"]
    body = chat(text(f"What is {IMAGE}?"), image(CAT), logit_bias={token: 100}, return_token_ids=True)
    choice = (await http.post(CHAT, json=body)).json()["choices"][0]
    assert choice["prompt_token_ids"].count(token) == 1 and token not in choice["token_ids"]
    assert (await refusal(http, {**body, "input_ids": [token, token]}))[0] == "invalid_request"


async def test_urls_are_fetched_only_from_listed_hosts(http, site):
    allowed = site.allowed
    cat = await answer(http, CHAT, chat(image(CAT)))
    assert await answer(http, CHAT, chat(image(f"{allowed}/x?to=/cat"))) == cat
    for url, code in {
        f"{site.other}/cat": "media_not_allowed",
        f"{allowed}@{site.other.removeprefix('http://')}/cat": "media_not_allowed",
        f"{allowed}/x?to={site.other}/cat": "media_not_allowed",
        f"{allowed}/loop": "image_fetch_failed",
        f"{allowed}/absent?signature=s3cret": "image_fetch_failed",
        f"{allowed}/page": "invalid_image",
        f"{allowed}/huge": "field_too_large",
    }.items():
        actual_code, message = await refusal(http, chat(image(url)))
        assert actual_code == code and "s3cret" not in message
    assert not [url for url in site.hits if url.startswith(site.other)]


async def test_a_stored_conversation_keeps_its_fetched_image(http, site):
    async def second_turn(source):
        first = (await http.post(RESPONSES, json=request(RESPONSES, source))).json()
        return await answer(http, RESPONSES, {**request(RESPONSES, DOG), "previous_response_id": first["id"]})

    url = f"{site.allowed}/cat?stored"
    assert await second_turn(url) == await second_turn(CAT) != await second_turn(DOG)
    assert site.hits[url] == 1


async def test_a_conversation_follows_its_image(cluster, http):
    async def routed(file, question, **headers):
        response = await http.post(CHAT, json=chat(image(file), text(question)), headers=headers)
        record = await until(lambda: cluster.stream(response.headers["x-infctl-request-id"]), 30, "its record")
        return record.group, record.routing.cached // 256

    first, second, third = (picture(seed, (560, 560), "JPEG") for seed in (11, 12, 13))
    await routed(first, "What?", **{"x-infctl-group": "a"})
    await routed(second, "What?", **{"x-infctl-group": "b"})
    assert [await routed(second, "Why?"), await routed(first, "Why?")] == [("b", 1), ("a", 1)]
    assert (await routed(third, "What?"))[1] == 0


async def interrupted(cluster, http, bodies):
    """Stream each body from its path on the group `a`, which breaks after five tokens. Return the streams."""
    begun = asyncio.Barrier(len(bodies) + 1)

    async def stream(path):
        body = {**bodies[path], "stream": True, "stream_options": {"include_usage": True}}
        async with http.stream("POST", path, json=body, headers={"x-infctl-group": "a"}) as response:
            start = await first_tokens(chunks := response.aiter_text())
            await begun.wait()
            return start + "".join([chunk async for chunk in chunks])

    await http.post(cluster.inject["a"], json={"kind": "hold", "at": 5})
    async with asyncio.TaskGroup() as group:
        streams = [group.create_task(stream(path)) for path in bodies]
        await begun.wait()
        for fault in ({"kind": "wire", "do": "cut"}, {"kind": "clear"}):
            await http.post(cluster.inject["a"], json=fault)
    return [task.result() for task in streams]


async def first_tokens(chunks):
    received = ""
    while not (received.endswith("\n\n") and text_of(received)):
        received += await anext(chunks)
    return received


async def test_a_replay_has_the_image_without_fetching_it_again(cluster, http, site):
    url = f"{site.allowed}/cat?replay"
    expected, prompt = await answer(http, CHAT, request(CHAT, CAT))
    for events in await interrupted(cluster, http, {path: request(path, url) for path in (CHAT, RESPONSES, MESSAGES)}):
        assert text_of(events) == expected
        assert prompt < int(re.findall(r'"recomputed_tokens":(\d+)', events)[-1]) <= prompt + 5
    assert site.hits[url] == 3


async def test_a_replay_of_another_length_is_not_used(cluster, http):
    expected, _ = await answer(http, CHAT, request(CHAT, CAT))
    await http.post(cluster.inject["b"], json={"kind": "wire", "do": "retokenize"})
    (events,) = await interrupted(cluster, http, {CHAT: request(CHAT, CAT)})
    assert text_of(events) == expected and "not-restored" in cluster.log("gateway")


def text_of(events):
    """Return the text of a stream in any of the APIs."""
    pieces = []
    for event in parse_frames(events):
        assert "error" not in event, event
        delta = (event.get("choices") or [event])[0].get("delta") or ""
        pieces.append(delta if isinstance(delta, str) else delta.get("content") or delta.get("text") or "")
    return "".join(pieces)


async def test_another_gateway_continues_a_chat_with_images(cluster, http, site):
    """The last test here, because it kills the gateway. The other one has default settings."""
    resumable = {"x-infctl-resume": "on", "x-infctl-group": "a"}
    response = await http.post(CHAT, json=chat(image(picture(size=(400, 400)))), headers=resumable)
    assert "no-takeover" not in response.headers["x-infctl-recovery"]
    other, admin = await cluster.spawn_gateway("gw2", "gw2")

    async def routes():
        return len((await cluster.get(admin + "/v1/status"))["routable"]) == 2

    await until(routes, 60, "gw2 routes")
    assert (await refusal(http, chat(image(f"{site.allowed}/cat")), other + CHAT))[0] == "media_not_allowed"
    body = chat(image(f"{site.allowed}/cat"), max_tokens=30)
    expected, prompt = await answer(http, CHAT, body)
    await http.post(cluster.inject["a"], json={"kind": "hold", "at": 8})
    body = {**body, "stream": True, "stream_options": {"include_usage": True}}
    async with http.stream("POST", CHAT, json=body, headers={**resumable, "x-infctl-journal": "sync"}) as response:
        received = await first_tokens(response.aiter_text())
        cluster.processes["gateway"].kill()
    await http.post(cluster.inject["a"], json={"kind": "clear"})
    mark = {"last-event-id": re.findall(r"\nid: (.*)", received)[-1]}
    rest = await http.get(f"{other}/v1/streams/{response.headers['x-infctl-request-id']}", headers=mark)
    assert text_of(received + rest.text) == expected and f'"prompt_tokens":{prompt},' in rest.text
    logs = "".join(log.read_text() for log in cluster.folder.rglob("*.log"))
    assert "gateway.listening" in logs and data_url(CAT)[100:140] not in logs and "s3cret" not in logs
