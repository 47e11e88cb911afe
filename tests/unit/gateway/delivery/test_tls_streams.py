"""With TLS on both sides, frames take the fast path, none is lost, and connections to engines are reused."""

import asyncio
import contextlib
import json
import socket
import ssl
from functools import partial
from types import SimpleNamespace

import aiohttp
import msgspec
import pytest
import uvloop
from aiohttp import web
from aiohttp.test_utils import TestServer
from msgspec.structs import replace

from infctl.store.records.cluster import Secret
from infctl_daemon.gateway.upstream import pool
from infctl_daemon.gateway.upstream.request import address
from infctl_engine.protocol import GENERATE_PATH, WireFrame
from tests.support.clients.stream_client import until
from tests.support.clusters.in_process import in_process
from tests.support.network.certs import Authority
from tests.unit.gateway.byte_tokenizers import TOKENIZER, ids_of
from tests.unit.gateway.endpoint_records import endpoint
from tests.unit.gateway.engine_frames import chunk

BODY = {"model": "m", "prompt": [1], "max_tokens": 9_000_000, "stream": True}


class Attempt:
    """The engine's side of a request."""

    def __init__(self, rid, transport):
        self.rid = rid
        self.transport = transport
        self.response = web.StreamResponse()
        self.ended = asyncio.Event()
        self.text = ""

    def make_event(self, letter, count, meta):
        frame = WireFrame(self.rid, len(self.text), ids_of(letter) * count, meta=meta)
        self.text += letter * count
        return b"data: %b\n\n" % msgspec.json.encode(frame)

    async def send(self, letter, count=1, meta=None):
        await self.response.write(self.make_event(letter, count, meta))

    async def finish(self):
        await self.send("z", meta={"finish_reason": {"type": "length"}})
        self.ended.set()


@contextlib.asynccontextmanager
async def serving(folder):
    authority = Authority(folder)
    server_tls = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    server_tls.load_cert_chain(authority.issue("server"), folder / "server.key")
    client_tls = ssl.create_default_context(cafile=folder / "ca.pem")
    attempts = asyncio.Queue()

    async def generate(request):
        body = await request.json()
        assert body["input_ids"] == BODY["prompt"]  # this engine does not take packed ids
        attempt = Attempt(body["rid"], request.transport)
        await attempt.response.prepare(request)
        await attempt.send("a")
        attempts.put_nowait(attempt)
        await attempt.ended.wait()
        return attempt.response

    engine = web.Application()
    engine.router.add_post(GENERATE_PATH, generate)
    async with contextlib.AsyncExitStack() as stack:

        async def serve(app):
            server = TestServer(app)
            await server.start_server(ssl=server_tls, shutdown_timeout=0.1)
            stack.push_async_callback(server.close)
            return str(server.make_url(""))

        record = replace(endpoint("a"), url=await serve(engine), capabilities=["frames"], context_length=10**7)
        gateway = await stack.enter_async_context(in_process(TOKENIZER))
        gateway.dispatcher.engine_tls = client_tls
        gateway.table.has_engine_ca = True
        gateway.table.put_secret("a", Secret(launch=record.launch, api_key="k"))
        gateway.table.put_endpoint(record)
        http = await stack.enter_async_context(aiohttp.ClientSession(await serve(gateway.client_app)))

        has_spare = partial(gateway.pool.has, address(record.url))

        async def start():
            response = await http.post("/v1/completions", json=BODY, ssl=client_tls)
            attempt = await attempts.get()
            *_, stream = gateway.registry.streams.values()
            for count in (2, 3):
                await attempt.send("b")
                await until(lambda count=count: len(stream.tokens) == count, 20, "the token arrives")
            assert stream.fast_path is not None
            return SimpleNamespace(response=response, attempt=attempt, stream=stream, has_spare=has_spare)

        yield start


async def assert_complete(call):
    *events, done = [line[6:] for line in (await call.response.text()).splitlines() if line.startswith("data: ")]
    assert done == "[DONE]"
    assert "".join(json.loads(event)["choices"][0]["text"] for event in events) == call.attempt.text


async def requests_share_connections(start):
    transports = set()
    for _ in range(6):
        call = await start()
        fast_path = call.stream.fast_path
        await call.attempt.send("c")
        await until(lambda call=call: len(call.stream.tokens) == 4, 20, "the token arrives")
        assert call.stream.fast_path is fast_path
        await call.attempt.finish()
        await assert_complete(call)
        transports.add(call.attempt.transport)
    assert len(transports) < 6


async def concurrent_request_takes_a_spare_connection(start):
    first = await start()
    await until(first.has_spare, 20, "a connection is opened in advance")
    for call in (await start(), first):
        await call.attempt.finish()
        await assert_complete(call)
        assert call.stream.state.epoch.attempt == 1


async def last_frame_arrives_with_the_close(start):
    """All of it happens in one turn of the event loop."""
    call = await start()
    connection = call.stream.attempt.upstream
    data = chunk(call.attempt.make_event("z", 1, {"finish_reason": {"type": "length"}}))
    connection.data_received(data[:20])
    connection.data_received(data[20:])
    connection.abort()
    connection.connection_lost(None)
    await assert_complete(call)


async def client_stops_reading(start):
    call = await start()
    call.stream.fast_path._transport.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 4096)
    call.response.connection.transport.pause_reading()
    while call.stream.fast_path is not None:
        assert len(call.attempt.text) < 2_000_000, "its frames pile up without a bound"
        await call.attempt.send("c", 100)
        await until(lambda: len(call.stream.tokens) == len(call.attempt.text), 20, "the tokens arrive", every=0)
    await call.attempt.finish()
    call.response.connection.transport.resume_reading()
    await assert_complete(call)


@pytest.mark.parametrize(
    "scenario",
    [
        requests_share_connections,
        concurrent_request_takes_a_spare_connection,
        last_frame_arrives_with_the_close,
        client_stops_reading,
    ],
)
def test_streams_over_tls(scenario, tmp_path, monkeypatch):
    for name in ("IDLE_TIMEOUT", "OPEN_TIMEOUT"):
        monkeypatch.setattr(pool, name, 60.0)  # for a busy machine

    async def run():
        async with serving(tmp_path) as start, asyncio.timeout(60):
            await scenario(start)

    uvloop.run(run())
