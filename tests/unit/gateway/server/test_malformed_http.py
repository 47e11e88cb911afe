"""Malformed or incomplete HTTP gets a short 4xx or a closed connection."""

import asyncio
import contextlib
import json
import logging
import re
from collections.abc import AsyncIterator

import pytest
import structlog
from aiohttp import web

from infctl_daemon.gateway.server.listener import Listener
from infctl_daemon.gateway.upstream.request import address
from infctl_daemon.runtime.connection_limiter import ConnectionLimiter
from tests.support.clients.stream_client import until
from tests.support.clusters.in_process import in_process

SECRET = b'{"prompt": "between you and me"}'
HEALTH = b"GET /health HTTP/1.1\r\nhost: a\r\n"
POST = b"POST /v1/completions HTTP/1.1\r\nhost: a\r\n"


@pytest.fixture
async def port() -> AsyncIterator[int]:
    """The port of a gateway without a cluster: no request here gets as far as needing one."""
    async with in_process(max_body=1024, media_hosts=()) as gateway:
        await gateway.open()
        yield address(gateway.context.url)[1]


async def exchange(port: int, sent: bytes, answers: int | None) -> bytes:
    """What is said to these bytes until the connection is closed; after so many answers, we end our side."""
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    received = b""
    with contextlib.suppress(ConnectionError):
        writer.write(sent)
        await writer.drain()
        async with asyncio.timeout(10):
            while True:
                if received.count(b"HTTP/1.") == answers:
                    writer.write_eof()
                if not (data := await reader.read(65536)):
                    break
                received += data
    writer.close()
    return received


@pytest.mark.parametrize(
    ("sent", "answers"),
    [
        ((HEALTH + b"\r\n") * 3, [200, 200, 200]),  # three requests in one packet
        (b"\r\n\r\n" + HEALTH + b"\r\n", [200]),
        (HEALTH, []),  # never finished: a head, a body, a chunk
        (POST + b"content-length: 500\r\n\r\n" + SECRET, []),
        (POST + b"transfer-encoding: chunked\r\n\r\n50\r\n" + SECRET, []),
    ],
    ids=["pipelined", "after blank lines", "half a head", "half a body", "half a chunk"],
)
async def test_pipelined_and_incomplete_requests(port: int, sent: bytes, answers: list[int]) -> None:
    received = await exchange(port, sent, len(answers))
    assert [int(status) for status in re.findall(rb"HTTP/1.1 (\d+)", received)] == answers


@pytest.mark.parametrize(
    "sent",
    [
        HEALTH + b"\r\n" + SECRET,
        HEALTH + b"x: " + b"a" * 200_000 + b"\r\n\r\n",
        HEALTH + b"".join(b"x%d: a\r\n" % i for i in range(50_000)) + b"\r\n",
        b"GET /" + b"a" * 200_000 + b" HTTP/1.1\r\nhost: a\r\n\r\n",
        b"GET /v1/streams/\x00 HTTP/1.1\r\nhost: a\r\n\r\n",
        POST + b"content-length: -1\r\n\r\n",
        POST + b"content-length: 5\r\ncontent-length: 6\r\n\r\n" + SECRET,
        POST + b"content-length: 5\r\ntransfer-encoding: chunked\r\n\r\n" + SECRET,
        POST + b"transfer-encoding: chunked\r\n\r\n" + SECRET,
        POST + b"transfer-encoding: chunked\r\n\r\n" + b"f" * 5000 + b"\r\n",
        POST + b"content-encoding: gzip\r\ncontent-length: %d\r\n\r\n%s" % (len(SECRET), SECRET),
        POST + b"x-infctl-deadline: \x00\r\n\r\n",
        HEALTH + b"expect: \xff\r\n\r\n",
        b"\x16\x03\x01\x02\x00\x01\x00" + b"\x00" * 300,
        b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n",
        b"GET / HTTP/9.9\r\n\r\n",
        b"\x00" * 1_000_000,
    ],
    ids=["no request after one", "long header", "many headers", "long path", "nul in the path", "negative length",
         "two lengths", "length and chunks", "no chunk", "endless chunk size", "not gzip", "nul in a header",
         "odd expectation", "tls", "http/2", "unknown version", "nothing but nuls"],
)  # fmt: skip
async def test_malformed_http_is_refused_without_echo(port: int, sent: bytes, caplog: pytest.LogCaptureFixture) -> None:
    with structlog.testing.capture_logs() as lines, caplog.at_level(logging.DEBUG):
        received = await exchange(port, sent, None)
    head, _, body = received.rpartition(b"\r\n\r\n")
    assert re.findall(rb"HTTP/1.[01] (\d+)", head)[-1] == b"400"
    error = json.loads(body)["error"]
    assert (error["type"], error["code"], error["retryable"]) == ("invalid_request", "malformed_http", False)
    assert len(body) < 300 and b"between" not in received
    assert {line["log_level"] for line in lines} <= {"debug"}
    assert "between" not in caplog.text + str(lines) and len(str(lines)) < 1000


async def test_immediate_disconnect_cancels_the_handler() -> None:
    """Or an engine would go on for nobody."""
    outcomes: list[str] = []

    async def work(request: web.Request) -> web.Response:
        assert request.transport is not None
        request.transport.abort()
        try:
            await asyncio.sleep(60)
        except asyncio.CancelledError:
            outcomes.append("cancelled")
            raise
        return web.Response()

    app = web.Application()
    app.router.add_post("/v1/completions", work)
    listener = Listener(app, ConnectionLimiter(9, 10.0), None, 75.0)
    _, port = address(await listener.open(("127.0.0.1", 0), "--listen"))
    assert await exchange(port, POST + b"content-length: 0\r\n\r\n", None) == b""
    await until(lambda: outcomes == ["cancelled"], 10, "the handler is cancelled")
    await listener.close()
