"""A gateway whose worker never answers, so that the test decides when a stream grows."""

import asyncio
import contextlib

from aiohttp import web
from aiohttp.test_utils import TestClient, TestServer

from infctl.domain.request import events as ev
from tests.support.clients.stream_client import until
from tests.support.clusters.in_process import with_engine
from tests.unit.gateway.byte_tokenizers import TOKENIZER
from tests.unit.gateway.endpoint_records import endpoint

BODY = {"model": "m", "prompt": [1, 2], "max_tokens": 1000}


@contextlib.asynccontextmanager
async def silent_worker():
    """Yield a gateway that journals, and its client. The worker accepts requests and never answers."""

    async def hang(request):
        await asyncio.Event().wait()

    engine = web.Application()
    engine.router.add_post("/generate", hang)
    async with (
        with_engine(engine, endpoint("a"), TOKENIZER) as gateway,
        TestClient(TestServer(gateway.client_app)) as client,
    ):
        parts = (gateway.expiring_lease, gateway._live_lease, gateway.journal, gateway.token_log)
        tasks = [asyncio.create_task(part.run()) for part in parts]
        try:
            await until(lambda: gateway.expiring_lease.id, 10, "a lease")
            yield gateway, client
        finally:
            for stream in list(gateway.registry.streams.values()):
                stream.feed(ev.CancelRequested("test"))
            for task in tasks:
                task.cancel()


def grow(stream, count):
    state = stream.state
    stream.feed(ev.TokensArrived(state.epoch, state.launch, state.committed, count), [70] * count)
