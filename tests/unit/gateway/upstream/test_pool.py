"""The connection pool: reuse, expiry, and no data leaking between responses."""

import asyncio
import time

import pytest

from infctl_daemon.gateway.upstream import pool as module
from infctl_daemon.gateway.upstream.connection import EngineConnection
from infctl_daemon.gateway.upstream.frames import CumulativeReader
from infctl_daemon.gateway.upstream.poller import Poller
from infctl_daemon.gateway.upstream.pool import ConnectionPool
from infctl_daemon.gateway.upstream.request import http_request
from tests.support.clients.stream_client import until
from tests.unit.gateway.engine_frames import HEAD, Listener, chunk, frame


class Engine:
    """Answers each connection's first request with one token, but ends `closes` of them without a word."""

    def __init__(self):
        self.connections = self.requests = self.closes = self.open = 0

    async def __aenter__(self):
        self.server = await asyncio.start_server(self._serve, "127.0.0.1", 0)
        self.port = self.server.sockets[0].getsockname()[1]
        return self

    async def __aexit__(self, *_):
        self.server.close()
        await until(lambda: not self.open, 20, "nobody is connected")

    async def _serve(self, reader, writer):
        self.connections += 1
        self.open += 1
        if await reader.read(1 << 16):
            self.requests += 1
            body = frame(1)
            if self.closes:
                self.closes -= 1
            else:
                writer.write(
                    HEAD.replace(b"OK", b"OK\r\nconnection: close") + b"%x\r\n%s\r\n0\r\n\r\n" % (len(body), body)
                )
        writer.close()
        self.open -= 1


async def send_request(port, pool):
    listener = Listener()
    connection = EngineConnection(listener, http_request("http://h", "", b"{}"), CumulativeReader(1000))
    connection.start("127.0.0.1", port, None, None, pool)
    async with asyncio.timeout(20):
        end = await listener.ended
    return listener.ids, end.connected


async def test_request_uses_a_preopened_connection(monkeypatch):
    monkeypatch.setattr(module, "BURST_SECONDS", 0.0)
    pool = ConnectionPool()
    async with Engine() as engine:
        for number in range(1, 4):
            assert await send_request(engine.port, pool) == ([1], True)
            await until(lambda count=number: engine.connections == count + 1, 20, "the next one is open")
            await until(lambda: pool._idle, 20, "and known here")
        assert engine.requests == 3
        pool.close()


async def test_burst_preopens_no_connection(monkeypatch):
    monkeypatch.setattr(module, "BURST_SECONDS", 600.0)
    pool = ConnectionPool()
    pool._renewed_at = time.monotonic()
    async with Engine() as engine:
        assert await send_request(engine.port, pool) == ([1], True)
        assert not pool._opening and not any(pool._idle.values()) and engine.connections == 1


async def test_close_without_response_counts_as_refused():
    pool = ConnectionPool()
    async with Engine() as engine:
        assert await send_request(engine.port, pool) == ([1], True)
        await until(lambda: pool._idle, 20, "one is open")
        engine.closes = 1
        assert await send_request(engine.port, pool) == ([], False)
        assert engine.requests == 2, "an engine is never asked twice"
        pool.close()


async def test_idle_connections_expire(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(module, "IDLE_TIMEOUT", 0.05)
    pool = ConnectionPool()
    async with Engine() as engine:
        await send_request(engine.port, pool)
        await until(lambda: engine.connections == 2, 20, "the next one is open")
        await until(lambda: not pool._idle and not pool._opening, 20, "and closed")
        assert pool.take(("127.0.0.1", engine.port)) is None
        await until(lambda: not pool._opening, 20, "it is there")
        pool.close()


ANSWER = HEAD + chunk(frame(1))
END = chunk(b"data: [DONE]\n\n") + b"0\r\n\r\n"


class KeepAliveEngine(Engine):
    """Closes nothing; `request_writers` are the connections of its requests, for a test to answer on."""

    def __init__(self):
        super().__init__()
        self.pool = ConnectionPool()
        self.poller = Poller()
        self.request_writers = asyncio.Queue()
        self.pool.renew = lambda *_: None

    async def _serve(self, reader, writer):
        self.open += 1
        try:
            while await reader.read(1 << 16):
                self.request_writers.put_nowait(writer)
        finally:
            writer.close()
            self.open -= 1

    async def send_request(self, answer):
        listener = Listener()
        connection = EngineConnection(listener, b"POST", CumulativeReader(1000))
        connection.start("127.0.0.1", self.port, None, self.poller, self.pool)
        writer = await asyncio.wait_for(self.request_writers.get(), 20)
        writer.write(answer)
        await until(lambda: listener.ids == [1] or listener.ended.done(), 20, "it is answered")
        return connection, writer


async def test_connection_is_reused_after_a_late_end():
    async with KeepAliveEngine() as engine:
        used = set()
        for late in (False, True, True, False):
            connection, writer = await engine.send_request(ANSWER if late else ANSWER + END)
            used.add(writer)
            connection.close(gently=True)
            writer.write(END if late else b"")
            await until(lambda: engine.pool.has(("127.0.0.1", engine.port)), 20, "it is kept")
            connection.close()  # not its own any more
        assert len(used) == 1 and engine.open == 1
        engine.pool.close()


@pytest.mark.parametrize(
    ("answer", "later"),
    [
        (ANSWER, b""),
        (ANSWER + END + b"junk", b""),
        (ANSWER + END + HEAD, b""),
        (ANSWER + END, HEAD),
        (ANSWER.replace(b"OK", b"OK\r\nconnection: close") + END, b""),
        (ANSWER.replace(b"200", b"500") + END, b""),
    ],
    ids=["no end", "junk", "a second answer", "words unasked", "to be closed", "an error"],
)
async def test_unclean_connection_is_not_pooled(monkeypatch, answer, later):
    monkeypatch.setattr(module, "IDLE_TIMEOUT", 600.0)
    async with KeepAliveEngine() as engine:
        connection, writer = await engine.send_request(answer)
        connection.close(gently=True)
        writer.write(later)
        await until(lambda: not engine.open, 10, "it is closed")
        assert engine.pool.take(("127.0.0.1", engine.port)) is None
        engine.pool.close()


async def test_connection_is_not_pooled_after_a_pause(monkeypatch):
    monkeypatch.setattr(module, "IDLE_TIMEOUT", 600.0)
    monkeypatch.setattr(module, "OPEN_TIMEOUT", 0.05)
    async with KeepAliveEngine() as engine:
        _, writer = await engine.send_request(ANSWER)
        writer.write(END)
        time.sleep(0.2)  # noqa: ASYNC251
        await until(lambda: not engine.open, 10, "it is closed")
