"""The gateway in the place of SGLang's server: simple parsers, proxies, model names and the other routes."""

import asyncio
import contextlib
import io
import json

import aiohttp
import pytest
import pytest_asyncio
import yaml

from tests.support.clients.stream_client import until
from tests.support.clusters.cluster import BIN, running
from tests.support.network.nginx import nginx

pytestmark = [pytest.mark.faults, pytest.mark.asyncio(loop_scope="module"), pytest.mark.timeout(240)]

CONFIG = {"streamIds": "on-request", "acceptAnyModel": True, "keepAliveSeconds": 0.2}
CONFIG["limits"] = {"stallSeconds": 60, "leaseTtlSeconds": 90}  # no stream leaves a worker that a test has stopped
ENGINE = ("--sim-decode-seconds", "0.01", "--enable-lora", "--lora-paths", "sql=/adapters/sql")
FAST_RESTART = {"restart": {"firstDelaySeconds": 0.3, "maxDelaySeconds": 0.3, "attempts": 1000}}
COMPLETIONS = "/v1/completions"
CHAT = "/v1/chat/completions"


def bodies(tokens, **more):
    """Return a greedy request without a model for each API."""
    sampling = {"temperature": 0, "ignore_eos": True}
    return {
        COMPLETIONS: {"prompt": "A lease", "max_tokens": tokens, **sampling, **more},
        CHAT: {"messages": [{"role": "user", "content": "A lease"}], "max_tokens": tokens, **sampling, **more},
        "/generate": {"text": "A lease", "sampling_params": {"max_new_tokens": tokens, **sampling}, **more},
    }


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def cluster(tmp_path_factory):
    folder = tmp_path_factory.mktemp("cluster")
    (config := folder / "gateway.yaml").write_text(yaml.safe_dump(CONFIG))
    command = [str(BIN / "infctl-gateway"), "--config", str(config)]
    async with running(folder, tp=1, sim=ENGINE, gateway=command, **FAST_RESTART) as cluster:
        yield cluster


@pytest_asyncio.fixture(loop_scope="module")
async def http(cluster):
    await cluster.ready("a", "b")
    async with aiohttp.ClientSession(cluster.url, read_bufsize=2**20) as session:
        yield session


async def post(http, path, body, status=200):
    async with http.post(path, json=body) as response:
        assert response.status == status, await response.text()
        return await response.json()


def parse_lines(raw):
    """Parse a stream as SGLang's benchmark does: every line that is not blank must be JSON."""
    lines = [line.removeprefix(b"data: ") for line in raw.splitlines() if line.strip()]
    assert lines[-1] == b"[DONE]"
    return [json.loads(line) for line in lines[:-1]]


def text_of(frames):
    if "text" in frames[-1]:
        return frames[-1]["text"]
    choices = [frame["choices"][0] for frame in frames]
    return "".join(choice.get("text") or choice.get("delta", {}).get("content", "") for choice in choices)


async def test_line_parsers_survive_a_migration(cluster, http):
    requests = bodies(300, stream=True)
    rank = await cluster.rank("a", 0)

    async def start(group):
        return [await http.post(path, json=body, headers={"x-infctl-group": group}) for path, body in requests.items()]

    references = await start("b")
    streams = await start("a")
    rank.kill()
    for stream, reference in zip(streams, references, strict=True):
        assert text_of(parse_lines(await stream.read())) == text_of(parse_lines(await reference.read()))
    await cluster.ready("a", above=1)


@pytest.mark.parametrize("behind_nginx", [False, True])
async def test_keep_alives_are_unbuffered_and_parseable(cluster, http, tmp_path, behind_nginx):
    """The worker is stopped, so nothing follows the keep-alive that could push it out of a buffer."""
    rank = await cluster.rank("b", 0)
    pinned = {"x-infctl-group": "b"}
    async with (
        nginx(tmp_path, cluster.url) if behind_nginx else contextlib.nullcontext(cluster.url) as url,
        aiohttp.ClientSession(url, headers=pinned) as client,
    ):
        assert not behind_nginx or (await client.get("/health")).headers["server"].startswith("nginx")
        rank.suspend()
        try:
            streams = await asyncio.gather(*(client.post(p, json=body) for p, body in bodies(9, stream=True).items()))
            first = [await response.content.readany() for response in streams]
        finally:
            rank.resume()
        for head in first:
            frames = parse_lines(head + b"[DONE]")  # /generate has only blank lines
            assert head and not (frames and text_of(frames))
        for head, stream in zip(first, streams, strict=True):
            assert text_of(parse_lines(head + await stream.content.read()))


@pytest.mark.parametrize("header", ["x-infctl-stream-ids", "x-infctl-resume"])
async def test_clients_that_ask_get_ids(http, header):
    for path, body in bodies(6, stream=True).items():
        async with http.post(path, json=body, headers={header: "on"}) as response:
            assert b"\nid: 6-" in await response.read()


async def test_a_resumed_stream_has_ids_and_a_repeated_request_has_none(http):
    body = bodies(6, stream=True)[COMPLETIONS]
    for _ in range(2):
        async with http.post(COMPLETIONS, json=body, headers={"idempotency-key": "k"}) as response:
            assert parse_lines(await response.read())
    async with http.get(f"/v1/streams/{response.headers['x-infctl-request-id']}") as resumed:
        assert b"\nid: 6-" in await resumed.read()
    async with http.post(COMPLETIONS, json=body, headers={"x-infctl-stream-ids": "maybe"}) as response:
        assert response.status == 400 and (await response.json())["error"]["param"] == "x-infctl-stream-ids"


@pytest.mark.parametrize("path", [COMPLETIONS, CHAT])
async def test_no_model_and_any_model_mean_the_default(http, path):
    names = [{"model": "tiny"}, {}, {"model": "gpt-4o"}]
    responses = await asyncio.gather(*(post(http, path, bodies(4, **name)[path]) for name in names))
    assert [response["choices"] for response in responses] == [responses[0]["choices"]] * 3
    assert [response["model"] for response in responses] == ["tiny", "tiny", "gpt-4o"]


@pytest.mark.parametrize("path", [COMPLETIONS, CHAT])
async def test_an_adapter_is_selected_by_the_model_name(http, path):
    names = [{"model": "tiny:sql"}, {"lora_path": "sql"}, {}]
    named, by_path, base = await asyncio.gather(*(post(http, path, bodies(12, **name)[path]) for name in names))
    assert named["choices"] == by_path["choices"] != base["choices"]
    assert named["model"] == "tiny:sql"
    assert "typo" in (await post(http, path, bodies(4, model="tiny:typo")[path], 400))["error"]["message"]


async def get(http, path, status=200):
    async with http.get(path) as response:
        assert response.status == status, await response.text()
        return await response.json()


async def test_models_and_adapters_are_listed(http):
    cards = (await get(http, "/v1/models"))["data"]
    assert [(card["id"], card["parent"]) for card in cards] == [("tiny", None), ("tiny:sql", "tiny")]
    assert [await get(http, f"/v1/models/{card['id']}") for card in cards] == cards
    assert (await get(http, "/v1/models/org/other", 404))["error"]["code"] == "model_not_found"


@pytest.mark.parametrize(
    ("path", "body", "param"),
    [
        ("/tokenize", {}, "prompt"),
        ("/tokenize", {"prompt": "a", "messages": []}, "prompt"),
        ("/tokenize", {"prompt": "the lease holds " * 400_000}, "prompt"),
        ("/detokenize", {"tokens": [1, [2]]}, "tokens"),
        ("/detokenize", {"tokens": [[1], [-1]]}, "tokens"),
        ("/detokenize", {"tokens": [10**9]}, "tokens"),
    ],
)
async def test_bad_input_to_the_tokenizer_is_named(http, path, body, param):
    async with http.post(path, data=io.BytesIO(json.dumps(body).encode())) as response:
        assert (response.status, (await response.json())["error"]["param"]) == (400, param)


async def test_the_other_routes_of_sglang_name_an_alternative(http):
    for path in ("/open_session", "/load_lora_adapter"):
        for error in (await get(http, path, 404), await post(http, path, {}, 404)):
            assert error["error"]["code"] == "route_not_served"
            assert error["error"]["message"].startswith(f"{path} is not served: ")


async def test_an_alias_takes_effect_without_a_relaunch(cluster, http, tmp_path):
    async def apply(**aliases):
        pools = [
            {"apiVersion": "infctl/v1", "kind": "Pool", "metadata": {"name": n}, "spec": {"model": n, "aliases": [a]}}
            for n, a in aliases.items()
        ]
        (file := tmp_path / "pools.yaml").write_text(yaml.safe_dump_all(pools))
        return await cluster.cli("apply", "-f", str(file))

    async def listed():
        return (await http.get("/v1/models/prod")).status == 200

    before = await cluster.endpoint("b")
    code, _, error = await apply(tiny="prod", other="prod")
    assert code == 2 and "'prod' already names the model tiny" in error
    assert (await apply(tiny="prod"))[0] == 0
    await until(listed, 30, "the gateway knows the alias")
    by_alias, by_name = [await post(http, CHAT, bodies(12, model=name)[CHAT]) for name in ("prod:sql", "tiny:sql")]
    assert by_alias["choices"] == by_name["choices"] and (await cluster.endpoint("b")).launch == before.launch
