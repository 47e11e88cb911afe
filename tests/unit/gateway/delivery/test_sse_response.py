"""The headers of a streaming response go out with its first frame, before any task runs."""

import asyncio

import aiohttp
import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer, make_mocked_request

from infctl_daemon.gateway.delivery.response_writer import ResponseWriter
from infctl_daemon.gateway.delivery.sse_response import SseResponse
from infctl_daemon.gateway.tokenizer.checksum import crc_of
from tests.unit.gateway.fake_streams import answer_of

HEADERS = {"x-infctl-request-id": "r1", "content-type": "text/event-stream"}


class Gateway:
    """Says one word at once, the rest when it is let."""

    def __init__(self) -> None:
        self.may_finish = asyncio.Event()
        self.clients: list[object] = []
        self.answers: list[ResponseWriter] = []

    async def answer(self, request: web.Request) -> web.StreamResponse:
        assert request.transport is not None
        self.clients.append(request.transport.get_extra_info("peername"))
        answer = answer_of(1)
        response = SseResponse(request, HEADERS)
        self.answers.append(answer)
        answer.expect(response)
        answer.choices[0].tokens([5], "a", 1, crc_of([5]), "")
        await self.may_finish.wait()
        await answer.begin(request, response)
        answer.choices[0].finish("stop", None, "")
        await answer.follow()
        await response.write_eof()
        return response


async def test_headers_go_with_the_first_frame() -> None:
    gateway = Gateway()
    app = web.Application()
    app.router.add_get("/", gateway.answer)
    async with TestServer(app) as server, aiohttp.ClientSession(connector=aiohttp.TCPConnector(limit=1)) as client:
        for _ in range(2):
            gateway.may_finish.clear()
            async with client.get(server.make_url("/")) as response:
                first = await asyncio.wait_for(response.content.readuntil(b"\n\n"), 5)
                assert b'"text":"a"' in first and gateway.answers[-1].began_ms
                assert (response.status, response.headers["x-infctl-request-id"]) == (200, "r1")
                gateway.may_finish.set()
                assert (await response.content.read()).endswith(b"data: [DONE]\n\n")
    assert gateway.clients[0] == gateway.clients[1], "the end was where the client looked for it"


async def test_connection_close_is_honoured() -> None:
    gateway = Gateway()
    gateway.may_finish.set()
    app = web.Application()
    app.router.add_get("/", gateway.answer)
    async with TestServer(app) as server:
        reader, writer = await asyncio.open_connection(server.host, server.port)
        writer.write(b"GET / HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n")
        received = await asyncio.wait_for(reader.read(), 5)
        writer.close()
    assert b"\r\nconnection: close\r\n" in received and received.endswith(b"data: [DONE]\n\n\r\n0\r\n\r\n")


async def test_header_injection_is_refused() -> None:
    with pytest.raises(ValueError, match="control characters"):
        SseResponse(make_mocked_request("GET", "/"), {"x-infctl-recovery": "exact\r\nset-cookie: a=b"})
