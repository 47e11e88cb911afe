"""No request fails because an engine closes an idle connection just as it is reused."""

import asyncio

import pytest
from aiohttp import web
from aiohttp.test_utils import TestClient, TestServer

from infctl_daemon.gateway.request import images
from tests.support.clusters.in_process import with_engine
from tests.unit.gateway.byte_tokenizers import TOKENIZER
from tests.unit.gateway.endpoint_records import endpoint

CHAT = {"model": "m", "messages": [{"role": "user", "content": "Hi"}]}


def engine_that_closes(requests, connections):
    """Close the connection instead of answering the `requests` with these numbers. Note each one's connection."""

    async def answer(request):
        connections.append(request.transport)
        if len(connections) in requests:
            request.transport.close()
        return web.json_response({"tokens": [1, 2], "count": 2, "max_model_len": 4096})

    engine = web.Application()
    engine.router.add_post("/{path:.*}", answer)
    return engine


@pytest.mark.parametrize(("closed", "status"), [({2}, 200), ({2, 3, 4}, 200), ({2, 3, 4, 5}, 503)])
async def test_the_only_worker_is_asked_again_up_to_the_migration_limit(closed, status):
    async with (
        with_engine(engine_that_closes(closed, []), endpoint("a"), TOKENIZER) as gateway,
        TestClient(TestServer(gateway.client_app)) as client,
    ):
        assert (await client.post("/v1/messages/count_tokens", json=CHAT)).status == 200
        assert (await client.post("/v1/messages/count_tokens", json=CHAT)).status == status


async def test_no_session_reuses_a_connection_near_the_engines_idle_timeout(monkeypatch):
    monkeypatch.setattr(images, "is_public", lambda host: True)  # one session refuses loopback
    connections = []
    async with with_engine(engine_that_closes((), connections), endpoint("a")) as gateway:
        url = gateway.table.record(endpoint("a").launch).url
        for idle_seconds in (0, 4):  # SGLang closes after 5
            await asyncio.sleep(idle_seconds)
            for session in gateway._sessions:
                await (await session.post(url)).read()
    assert len(set(connections)) == len(connections) > 0
