"""A starting daemon probes a gateway that is missing from the store before it aborts that gateway's streams."""

import asyncio
from functools import partial
from types import SimpleNamespace
from typing import Any

import aiohttp
import pytest
from aiohttp import web

from infctl.domain.ids import Epoch, engine_rid
from infctl.domain.model import Limits
from infctl.ports.store import Put
from infctl.store.codec import encode
from infctl.store.keys import Keys
from infctl.store.records.cluster import StreamRecord
from infctl_daemon.node.context import NodeContext
from infctl_daemon.node.groups import orphans as orphans_module
from infctl_daemon.node.groups.orphans import OrphanReaper
from infctl_daemon.proc.procfs import loopback_id
from tests.support.clients.stream_client import until
from tests.support.store.memory_store import MemoryStore

STREAM = "r" + "a" * 26
LAUNCH = "a-22222222"
RID = engine_rid(STREAM, Epoch(1, 1), 7)


class EngineStub:
    def __init__(self) -> None:
        self.aborted: list[str] = []

    async def abort(self, rid: str) -> None:
        self.aborted.append(rid)


def ignore(*_: Any, **__: Any) -> None: ...


def test_remote_loopback_gateway_is_not_probed() -> None:
    def record(peer: str, loopback: str) -> StreamRecord:
        return StreamRecord(
            stream=STREAM, owner="gw1", term=1, attempt=1, state="DECODING", owner_peer=peer, owner_loopback=loopback
        )

    assert not orphans_module._can_probe(record("http://127.0.0.1:1", "another-boot/1"))
    assert orphans_module._can_probe(record("http://127.0.0.1:1", loopback_id()))
    assert orphans_module._can_probe(record("http://10.0.0.1:1", "another-boot/1"))


async def test_responding_gateway_keeps_streams(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(orphans_module, "RETRY_DELAY", 0.05)
    probes = 0

    async def health(_: web.Request) -> web.Response:
        nonlocal probes
        probes += 1
        return web.Response()

    app = web.Application()
    app.router.add_get("/health", health)
    gateway = web.AppRunner(app, access_log=None)
    await gateway.setup()
    await web.TCPSite(gateway, "127.0.0.1", 0).start()
    url = f"http://127.0.0.1:{gateway.addresses[0][1]}"
    store = MemoryStore()
    keys = Keys()
    engine = EngineStub()
    record = StreamRecord(
        stream=STREAM, owner="gw1", term=1, attempt=1, state="DECODING", rid=RID, launch=LAUNCH, owner_url=url
    )
    await store.txn([], [Put(keys.stream(STREAM), encode(record), 0)])
    async with aiohttp.ClientSession() as http:
        log = SimpleNamespace(info=ignore, warning=ignore)
        context: Any = SimpleNamespace(
            store=store, keys=keys, http=http, limits=Limits(resume_window=0.05), node="n1", log=log,
            events=SimpleNamespace(emit=ignore), find_request_store=lambda: asyncio.sleep(0, store),
        )  # fmt: skip
        context.list_streams = partial(NodeContext.list_streams, context)
        launch = SimpleNamespace(name=LAUNCH, engine=engine)
        loops: Any = {"a": SimpleNamespace(executor=SimpleNamespace(launch=launch))}
        orphans = OrphanReaper(context, loops)
        try:
            orphans.begin()
            await until(lambda: probes >= 5, 10, "it was asked again and again")
            assert engine.aborted == []
            await gateway.cleanup()
            await until(lambda: engine.aborted == [RID], 10, "nobody answers any more")
        finally:
            await asyncio.wait_for(orphans.close(), 5)
            await gateway.cleanup()
