"""An internal error in the request pipeline leaves no stream running."""

import pytest
from aiohttp import web

from infctl_daemon.gateway.errors import ClientError
from infctl_daemon.gateway.server import pipeline as module
from tests.support.clients.stream_client import until
from tests.support.clusters.in_process import serve, with_engine
from tests.unit.gateway.byte_tokenizers import TOKENIZER
from tests.unit.gateway.endpoint_records import endpoint


async def test_queued_request_is_refused_during_shutdown() -> None:
    async with with_engine(web.Application(), endpoint("a"), TOKENIZER) as gateway:

        async def enter(*args):
            gateway.context.stopping = True

        gateway.admission.enter = enter
        with pytest.raises(ClientError, match="shutting down"):
            await serve(gateway)
        assert not gateway.table.dispatched


async def test_internal_error_aborts_the_engine_request(monkeypatch: pytest.MonkeyPatch) -> None:
    rids: dict[str, str] = {}

    async def record_rid(request: web.Request) -> web.StreamResponse:
        rids[request.path] = (await request.json())["rid"]
        return web.Response()

    engine = web.Application()
    engine.router.add_post("/generate", record_rid)
    engine.router.add_post("/abort_request", record_rid)
    monkeypatch.setattr(module, "recovery_header", lambda *args: 1 / 0)
    async with with_engine(engine, endpoint("a"), TOKENIZER) as gateway:
        with pytest.raises(ZeroDivisionError):
            await serve(gateway)
        await until(lambda: not gateway.registry.streams, 10, "its stream is over")
        await until(lambda: "/abort_request" in rids, 10, "it is called back")
        assert len(set(rids.values())) == 1, "by the name under which it was asked, if that got through"
