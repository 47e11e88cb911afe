"""An internal error in the request pipeline leaves no stream running."""

import pytest
from aiohttp import web
from aiohttp.test_utils import make_mocked_request

from infctl_daemon.gateway.errors import ClientError
from infctl_daemon.gateway.protocols.generate.request import read_generate
from infctl_daemon.gateway.request.context import BODY
from infctl_daemon.gateway.server import pipeline as module
from infctl_daemon.gateway.server.model_names import ResolvedModel
from infctl_daemon.gateway.streams.abort import ARRIVAL, Arrival
from tests.support.clients.stream_client import until
from tests.support.clusters.in_process import with_engine
from tests.unit.gateway.admin.test_metrics_collector import endpoint
from tests.unit.gateway.tokenizer.test_detokenizer import TOKENIZER


async def serve(gateway, stream=True):
    request = make_mocked_request("POST", "/generate")
    request[BODY] = b'{"model": "m", "input_ids": [1, 2], "stream": %b}' % (b"true" if stream else b"false")
    request[ARRIVAL] = Arrival("", ())
    return await gateway.pipeline.serve(request, "generate", read_generate(request[BODY]), ResolvedModel("m", "m"))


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
