"""The deadline and the addresses of a fetch. The other cases are in tests/faults/gateway/test_images.py."""

import asyncio
import dataclasses
import socket

import aiohttp
import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer

from infctl_daemon.gateway.errors import ClientError
from infctl_daemon.gateway.request import images
from infctl_daemon.gateway.request.images import ImageLoader
from infctl_daemon.gateway.request.media import checked_media
from tests.support.clusters.in_process import DEFAULTS
from tests.support.inputs.images import picture


async def test_image_fetch_times_out():
    async def endless(request):
        await web.StreamResponse().prepare(request)
        await asyncio.Event().wait()

    app = web.Application()
    app.router.add_get("/", endless)
    async with TestServer(app) as server, aiohttp.ClientSession() as http:
        loader = ImageLoader(
            dataclasses.replace(DEFAULTS.images, fetch_seconds=0.1), [f"127.0.0.1:{server.port}"], http, http
        )
        with pytest.raises(ClientError, match=r"image 1 could not be fetched: .*images\.fetchSeconds"):
            await loader.load([("image", str(server.make_url("/")))])


@pytest.mark.parametrize("host", ["127.0.0.1", "localhost"])
async def test_an_unlisted_host_must_have_a_public_address(host, monkeypatch):
    requests = []

    async def serve(request):
        requests.append(request)
        return web.Response(body=picture())

    app = web.Application()
    app.router.add_get("/", serve)
    connector = aiohttp.TCPConnector(family=socket.AF_INET, socket_factory=images.open_public_socket)
    async with TestServer(app) as server, aiohttp.ClientSession(connector=connector) as public_http:
        loader = ImageLoader(DEFAULTS.images, ["@public"], None, public_http)
        sources = [("image", f"http://{host}:{server.port}/")]
        with pytest.raises(ClientError, match="private address"):
            await loader.load(sources)
        assert not requests
        monkeypatch.setattr(images, "is_public", lambda address: True)
        assert (await loader.load(sources))[0].size == (112, 84)


@pytest.mark.parametrize(
    "host", ["10.0.0.7", "127.1", "2130706433", "0x7f.0.0.1", "[::1]", "[::ffff:10.0.0.7]", "LocalHost.", "a.localhost"]
)
def test_a_private_address_is_forwarded_only_if_it_is_listed(host):
    url = f"http://{host}:9000/a.png"
    with pytest.raises(ClientError, match="mediaUrlHosts"):
        checked_media("image_data", url, ["@public"])
    assert checked_media("image_data", url, ["@public", host.lower()]) == url


@pytest.mark.parametrize("host", ["cdn.example.com", "1.1.1.1", "[2606:4700::1111]"])
def test_other_hosts_are_left_to_the_worker(host):
    assert checked_media("image_data", f"https://{host}/a.png", ["@public"]) == f"https://{host}/a.png"
