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
from tests.unit.gateway.delivery.test_fast_path import chunk
from tests.unit.gateway.upstream.test_connection import HEAD, Listener, frame


class Engine:
    """Answers each connection's first request with one token, but ends `closes` of them without a word."""

    def __init__(self):
        self.made = self.asked = self.closes = self.open = 0

    async def __aenter__(self):
        self.server = await asyncio.start_server(self._serve, "127.0.0.1", 0)
        self.port = self.server.sockets[0].getsockname()[1]
        return self

    async def __aexit__(self, *_):
        self.server.close()
        await until(lambda: not self.open, 20, "nobody is connected")

    async def _serve(self, reader, writer):
        self.made += 1
        self.open += 1
        if await reader.read(1 << 16):
            self.asked += 1
            said = frame(1)
            if self.closes:
                self.closes -= 1
            else:
                writer.write(
                    HEAD.replace(b"OK", b"OK\r\nconnection: close") + b"%x\r\n%s\r\n0\r\n\r\n" % (len(said), said)
                )
        writer.close()
        self.open -= 1


async def ask(port, pool):
    listener = Listener()
    one = EngineConnection(listener, http_request("http://h", "", b"{}"), CumulativeReader(1000))
    one.start("127.0.0.1", port, None, None, pool)
    async with asyncio.timeout(20):
        end = await listener.ended
    return listener.ids, end.connected


async def test_a_request_takes_the_connection_that_was_opened_after_the_last_one(monkeypatch):
    monkeypatch.setattr(module, "BURST", 0.0)
    pool = ConnectionPool()
    async with Engine() as engine:
        for number in range(1, 4):
            assert await ask(engine.port, pool) == ([1], True)
            await until(lambda count=number: engine.made == count + 1, 20, "the next one is open")
            await until(lambda: pool._ready, 20, "and known here")
        assert engine.asked == 3
        pool.close()


async def test_none_is_opened_in_a_burst(monkeypatch):
    monkeypatch.setattr(module, "BURST", 600.0)
    pool = ConnectionPool()
    pool._renewed_at = time.monotonic()
    async with Engine() as engine:
        assert await ask(engine.port, pool) == ([1], True)
        assert not pool._opening and not any(pool._ready.values()) and engine.made == 1


async def test_one_that_ends_without_a_word_counts_as_refused():
    pool = ConnectionPool()
    async with Engine() as engine:
        assert await ask(engine.port, pool) == ([1], True)
        await until(lambda: pool._ready, 20, "one is open")
        engine.closes = 1
        assert await ask(engine.port, pool) == ([], False)
        assert engine.asked == 2, "an engine is never asked twice"
        pool.close()


async def test_none_is_kept_for_long(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(module, "IDLE_TIMEOUT", 0.05)
    pool = ConnectionPool()
    async with Engine() as engine:
        await ask(engine.port, pool)
        await until(lambda: engine.made == 2, 20, "the next one is open")
        await until(lambda: not pool._ready and not pool._opening, 20, "and closed")
        assert pool.take(("127.0.0.1", engine.port)) is None
        await until(lambda: not pool._opening, 20, "it is there")
        pool.close()


ANSWER = HEAD + chunk(frame(1))
END = chunk(b"data: [DONE]\n\n") + b"0\r\n\r\n"


class Keeper(Engine):
    """Closes nothing; `asked_on` are the connections of its requests, for a test to answer on."""

    def __init__(self):
        super().__init__()
        self.pool = ConnectionPool()
        self.poller = Poller()
        self.asked_on = asyncio.Queue()
        self.pool.renew = lambda at: None

    async def _serve(self, reader, writer):
        self.open += 1
        try:
            while await reader.read(1 << 16):
                self.asked_on.put_nowait(writer)
        finally:
            writer.close()
            self.open -= 1

    async def ask(self, answer):
        listener = Listener()
        one = EngineConnection(listener, b"POST", CumulativeReader(1000))
        one.start("127.0.0.1", self.port, None, self.poller, self.pool)
        writer = await asyncio.wait_for(self.asked_on.get(), 20)
        writer.write(answer)
        await until(lambda: listener.ids == [1] or listener.ended.done(), 20, "it is answered")
        return one, writer


async def test_one_answer_follows_the_other_on_a_connection_whenever_their_last_bytes_come():
    async with Keeper() as engine:
        used = set()
        for late in (False, True, True, False):
            one, writer = await engine.ask(ANSWER if late else ANSWER + END)
            used.add(writer)
            one.close(gently=True)
            writer.write(END if late else b"")
            await until(lambda: engine.pool.has(("127.0.0.1", engine.port)), 20, "it is kept")
            one.close()  # not its own any more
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
async def test_a_connection_is_closed_unless_its_answer_ended_well_and_nothing_followed(monkeypatch, answer, later):
    monkeypatch.setattr(module, "IDLE_TIMEOUT", 600.0)
    async with Keeper() as engine:
        one, writer = await engine.ask(answer)
        one.close(gently=True)
        writer.write(later)
        await until(lambda: not engine.open, 10, "it is closed")
        assert engine.pool.take(("127.0.0.1", engine.port)) is None
        engine.pool.close()


async def test_a_gateway_that_stood_still_keeps_none_that_the_engine_may_be_closing(monkeypatch):
    monkeypatch.setattr(module, "IDLE_TIMEOUT", 600.0)
    monkeypatch.setattr(module, "OPEN_TIMEOUT", 0.05)
    async with Keeper() as engine:
        _, writer = await engine.ask(ANSWER)
        writer.write(END)
        time.sleep(0.2)  # noqa: ASYNC251
        await until(lambda: not engine.open, 10, "it is closed")
