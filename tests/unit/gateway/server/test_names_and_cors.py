"""Model names, key permissions and CORS on the client port."""

import asyncio
import contextlib
import hashlib

import pytest
import yaml
from aiohttp import web
from aiohttp.test_utils import TestClient, TestServer
from msgspec.structs import replace

from infctl.config.origin import origin
from infctl.config.security.access import Access
from infctl.store.records.cluster import PoolSpec, Secret
from tests.support.clusters.in_process import in_process
from tests.unit.gateway.byte_tokenizers import TOKENIZER
from tests.unit.gateway.endpoint_records import endpoint

KEYS = {"all": [], "limited": ["small"]}
PAGE = "https://chat.example.com"


@pytest.fixture
def serving(tmp_path):
    """Serve `org/big` and `small`, told apart by their context lengths, on a worker that only knows /server_info."""
    keys = [{"name": k, "sha256": hashlib.sha256(k.encode()).hexdigest(), "models": v} for k, v in KEYS.items()]
    (file := tmp_path / "keys.yaml").write_text(
        yaml.safe_dump({"apiVersion": "infctl/v1", "kind": "ApiKeys", "keys": keys})
    )

    async def hang(request):
        await asyncio.Event().wait()

    async def info(request):
        return web.json_response({"tp_size": 2, "api_key": "k", "launch_command": "sglang --api-key k", "new": 1})

    @contextlib.asynccontextmanager
    async def start(**settings):
        engine = web.Application()
        engine.add_routes([web.post("/generate", hang), web.get("/server_info", info)])
        async with TestServer(engine) as server, in_process(TOKENIZER, access=Access(file), **settings) as gateway:
            for group, model, length, aliases in (("a", "org/big", 99, ["best", "small"]), ("b", "small", 9, ["fast"])):
                record = replace(endpoint(group), model=model, context_length=length, url=str(server.make_url("")))
                gateway.table.put_pool(group, PoolSpec(name=group, model=model, aliases=aliases))
                gateway.table.put_secret(group, Secret(launch=record.launch, api_key="k"))
                gateway.table.put_endpoint(replace(record, pool=group))
            gateway.table.source = "store"
            async with TestClient(TestServer(gateway.client_app)) as client:
                yield client

    return start


def key(name):
    return {"authorization": f"Bearer {name}"}


@pytest.mark.parametrize(
    ("settings", "caller", "expected"),
    [
        ({}, "all", {"best": 99, "small": 9, "fast:sql": 9, "other": 404, None: 400}),
        ({}, "limited", {"best": 404, "org/big": 404, "best:sql": 404, "fast": 9, None: 9}),
        ({"default_model": "best"}, "all", {None: 99, "other": 404}),
        ({"default_model": "best", "accept_any_model": True}, "all", {"other": 99, "fast": 9}),
        ({"default_model": "best", "accept_any_model": True}, "limited", {"other": 9, None: 9, "best": 404}),
        ({"accept_any_model": True}, "all", {"other": 404}),
    ],
)
async def test_a_name_reaches_only_a_model_that_the_key_may_use(serving, settings, caller, expected):
    async with serving(**settings) as client:
        outcomes = {}
        for name in expected:
            response = await client.post("/tokenize", json={"model": name, "prompt": "a"}, headers=key(caller))
            outcomes[name] = (await response.json()).get("max_model_len", response.status)
        assert outcomes == expected


async def test_a_key_sees_only_its_models_and_no_secret(serving):
    async with serving() as client:
        for caller, listed in (("all", ["org/big", "best", "small", "fast"]), ("limited", ["small", "fast"])):
            cards = await (await client.get("/v1/models", headers=key(caller))).json()
            assert [card["id"] for card in cards["data"]] == listed
        for path in ("/v1/models/org/big", "/v1/models/org%2Fbig", "/v1/models/best", "/server_info?model=best"):
            statuses = [(await client.get(path, headers=key(name))).status for name in ("all", "limited", "unknown")]
            assert statuses == [200, 404, 401], path
        info = await (await client.get("/server_info", headers=key("limited"))).json()
        assert info == {"tp_size": 2, "api_key": "<redacted>", "launch_command": "<redacted>", "new": 1}
        assert (await client.get("/health_generate")).status != 401


@pytest.mark.parametrize(
    ("origins", "allowed", "preflight"),
    [((), None, 403), (("https://other.example.com",), None, 403), ((PAGE,), PAGE, 204), (("*",), "*", 204)],
)
async def test_only_configured_origins_may_read_responses(serving, origins, allowed, preflight):
    page = {"origin": PAGE}
    preflight_headers = {"access-control-request-method": "POST", "access-control-request-headers": "x-api-key"}
    body = {"model": "best", "prompt": [1], "stream": True}
    async with serving(cors_origins=frozenset(origins)) as client:
        responses = [
            await client.options("/v1/completions", headers=page | preflight_headers),
            await client.get("/v1/models", headers=page),
            await client.get("/v1/models", headers=page | key("all")),
            await client.post("/v1/completions", json=body, headers=page | key("all")),
        ]
        assert [response.status for response in responses] == [preflight, 401, 200, 200]
        for response in responses:
            assert response.headers.get("access-control-allow-origin") == allowed
            assert ("access-control-allow-credentials" in response.headers) == (allowed == PAGE)
        if allowed:
            assert responses[0].headers["access-control-allow-headers"] == "x-api-key"
            assert "x-infctl-request-id" in responses[-1].headers["access-control-expose-headers"]
        else:
            assert "--cors-origins" in await responses[0].text()


def test_origins_are_spelled_as_browsers_send_them():
    spellings = [" HTTPS://Chat.example.com:443/", "http://[::1]:3000", "http://localhost:8080", "*"]
    assert list(map(origin, spellings)) == [PAGE, *spellings[1:]]
    for wrong in ("chat.example.com", "https://*.example.com", f"{PAGE}/app", "null"):
        with pytest.raises(ValueError, match="expected an origin"):
            origin(wrong)
