"""Fetching an image ends at its deadline. The other cases are in tests/faults/gateway/test_images.py."""

import asyncio
import dataclasses

import aiohttp
import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer

from infctl_daemon.gateway.errors import ClientError
from infctl_daemon.gateway.request.images import ImageLoader
from tests.support.clusters.in_process import DEFAULTS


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
