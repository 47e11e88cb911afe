"""What a bug of ours between a client and its worker leaves behind: nothing."""

from __future__ import annotations

from functools import partial

import pytest
from aiohttp import web
from aiohttp.test_utils import make_mocked_request

from infctl_daemon.gateway import serve as module
from infctl_daemon.gateway.body_generate import read_generate
from infctl_daemon.gateway.caller import Caller
from infctl_daemon.gateway.order import SurfaceName
from infctl_daemon.gateway.prepare import Orders, prepare
from infctl_daemon.gateway.serve import serve
from tests.support.one_core import one_core
from tests.support.witness import until
from tests.unit.test_detok import TOKENIZER
from tests.unit.test_metrics import endpoint


async def test_no_worker_goes_on_for_a_client_that_cannot_be_answered(monkeypatch: pytest.MonkeyPatch) -> None:
    heard: dict[str, str] = {}

    async def hear(request: web.Request) -> web.StreamResponse:
        heard[request.path] = (await request.json())["rid"]
        return web.Response()

    engine = web.Application()
    engine.router.add_post("/generate", hear)
    engine.router.add_post("/abort_request", hear)
    monkeypatch.setattr(module, "form_maker", lambda *args: 1 / 0)
    async with one_core(engine, endpoint("a"), TOKENIZER) as core:
        record = core.fleet.of_group("a")
        assert record is not None
        bundle = read_generate(b'{"input_ids": [1, 2], "stream": true}')
        bundle.answers[0].model = record.model
        request = make_mocked_request("POST", "/generate")
        for_variant = partial(prepare, core, Caller(), SurfaceName.GENERATE, core.now(), bundle)
        with pytest.raises(ZeroDivisionError):
            await serve(request, core, Orders(core, record.model, "", for_variant), 15.0)
        await until(lambda: not core.streams, 10, "its stream is over")
        await until(lambda: "/abort_request" in heard, 10, "it is called back")
        assert len(set(heard.values())) == 1, "by the name under which it was asked, if that got through"
