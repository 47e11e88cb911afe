"""A key's limits refuse a request before its images are downloaded or its prompt is rendered."""

import asyncio
from types import SimpleNamespace

import httpx
import pytest
import pytest_asyncio
from aiohttp import web
from aiohttp.test_utils import TestServer

from infctl_daemon.engine.sim.model import write_model
from tests.support.clients.stream_client import body, until
from tests.support.clusters.api_keys import write_keys_file
from tests.support.clusters.cluster import BIN, running
from tests.support.inputs.images import picture

pytestmark = [pytest.mark.faults, pytest.mark.asyncio(loop_scope="module")]

CHAT = "/v1/chat/completions"
LIMITS = {"burst": {"concurrent": 2}, "single": {"concurrent": 1}, "tokens": {"tokensPerMinute": 600}}


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def site():
    """Serves one image, while `is_open` is set."""
    site = SimpleNamespace(downloads=0, is_open=asyncio.Event())

    async def serve(request):
        site.downloads += 1
        await site.is_open.wait()
        return web.Response(body=picture(1))

    app = web.Application()
    app.router.add_get("/cat", serve)
    site.is_open.set()
    async with TestServer(app) as server:
        site.host = f"127.0.0.1:{server.port}"
        yield site


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def http(tmp_path_factory, site):
    folder = tmp_path_factory.mktemp("limits")
    write_model(folder / "model", vision=True)
    file = write_keys_file(folder, *({"name": name, "key": name, **limits} for name, limits in LIMITS.items()))
    gateway = [str(BIN / "infctl-gateway"), "--keys-file", str(file), "--media-url-hosts", site.host]
    async with (
        running(folder, ["a"], tp=1, sim=("--sim-decode-seconds", "0.05"), gateway=gateway) as cluster,
        httpx.AsyncClient(base_url=cluster.url, timeout=60, trust_env=False) as client,
    ):
        yield client


async def send_image(http, site, key, path=CHAT, tokens=1, name="cat"):
    url = f"http://{site.host}/{name}"
    field, limit, part = {
        CHAT: ("messages", "max_tokens", {"type": "image_url", "image_url": {"url": url}}),
        "/v1/messages": ("messages", "max_tokens", {"type": "image", "source": {"type": "url", "url": url}}),
        "/v1/responses": ("input", "max_output_tokens", {"type": "input_image", "image_url": url}),
    }[path]
    request = {field: [{"role": "user", "content": [part]}], limit: tokens}
    return (await http.post(path, json=request, headers={"x-api-key": key})).status_code


@pytest.mark.parametrize("path", [CHAT, "/v1/messages", "/v1/responses"])
async def test_concurrency_limit_precedes_downloads(http, site, path):
    site.downloads = 0
    site.is_open.clear()
    requests = [asyncio.create_task(send_image(http, site, "burst", path)) for _ in range(10)]
    await until(lambda: site.downloads + sum(task.done() for task in requests) == 10, 30, "all have arrived")
    site.is_open.set()
    assert sorted(await asyncio.gather(*requests)) == [200] * 2 + [429] * 8
    assert site.downloads == 2


async def test_failed_download_frees_its_slot(http, site):
    assert [await send_image(http, site, "burst", name="missing") for _ in range(3)] == [400] * 3


async def test_token_limit_precedes_repeated_downloads(http, site):
    assert (await http.post("/v1/completions", json=body([300] * 500, 1), headers={"x-api-key": "tokens"})).is_success
    site.downloads = 0
    assert [await send_image(http, site, "tokens", tokens=600) for _ in range(5)] == [429] * 5
    assert site.downloads == 1
    assert await send_image(http, site, "tokens") == 200


async def test_idempotent_repeat_needs_no_slot(http):
    def send(idempotency_key):
        headers = {"x-api-key": "single", "idempotency-key": idempotency_key}
        return http.stream("POST", "/v1/completions", json=body(tokens=2000), headers=headers)

    async with send("a") as first, send("a") as repeat, send("b") as other:
        assert repeat.headers["x-infctl-request-id"] == first.headers["x-infctl-request-id"]
        assert other.status_code == 429
