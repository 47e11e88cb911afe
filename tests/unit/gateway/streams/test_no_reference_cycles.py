"""Ended objects are freed by reference counting, because the gateway rarely collects garbage."""

import asyncio
import gc
import weakref
from types import SimpleNamespace

import pytest

from infctl.domain.ids import Epoch
from infctl.domain.request import events as ev
from infctl_daemon.gateway.streams.attempt import Attempt, PrefillAttempt
from infctl_daemon.gateway.streams.ports import Placement
from infctl_daemon.gateway.upstream import connection as upstream
from infctl_daemon.gateway.upstream.connection import EngineConnection
from infctl_daemon.gateway.upstream.frames import CumulativeReader
from infctl_daemon.gateway.upstream.request import http_request
from tests.unit.gateway.engine_frames import HEAD, Listener
from tests.unit.gateway.fake_streams import feed_tokens, stream_of


@pytest.fixture(autouse=True)
def no_collection():
    gc.collect()
    gc.disable()
    yield
    gc.enable()


async def test_ended_stream_is_freed():
    stream = stream_of()
    feed_tokens(stream, [65])
    stream.feed(ev.AttemptFinished(Epoch(1, 1), "a-1", "length", 1))
    assert stream.ended.is_set()
    reference = weakref.ref(stream)
    del stream
    assert reference() is None


async def test_stream_on_a_pair_is_freed():
    stream = stream_of()
    events = SimpleNamespace(attempt_ended=lambda attempt: None, leave=lambda launch, attempt: None)
    stream.attempt = Attempt(
        stream, Epoch(1, 1), Placement(launch="a-1"), b"", CumulativeReader(1000), events, None, None
    )
    stream.attempt.prefill = PrefillAttempt(stream.attempt, "p-1", b"{}", CumulativeReader(1000))
    stream.feed(ev.AttemptFinished(Epoch(1, 1), "a-1", "length", 0))
    assert stream.ended.is_set()
    reference = weakref.ref(stream)
    del stream
    assert reference() is None


async def test_refused_connection_is_freed(monkeypatch):
    monkeypatch.setattr(upstream, "CONNECT_TIMEOUT", 0.05)

    async def refuse(*_, **__):
        raise ConnectionRefusedError

    monkeypatch.setattr(asyncio.get_running_loop(), "create_connection", refuse)
    listener = Listener()
    connection = EngineConnection(listener, b"", CumulativeReader(1000))
    connection.start("127.0.0.1", 1)
    freed = asyncio.Event()
    weakref.finalize(connection, freed.set)
    del connection
    async with asyncio.timeout(20):
        await listener.ended
        await freed.wait()


async def test_closed_connection_is_freed():
    async def serve(reader, writer):
        await reader.readuntil(b"\r\n\r\n")
        writer.write(HEAD + b"0\r\n\r\n")
        writer.close()

    server = await asyncio.start_server(serve, "127.0.0.1", 0)
    async with server:
        port = server.sockets[0].getsockname()[1]
        listener = Listener()
        connection = EngineConnection(listener, http_request("http://h", "", b"{}"), CumulativeReader(1000))
        connection.start("127.0.0.1", port)
        async with asyncio.timeout(20):
            await listener.ended
            freed = asyncio.Event()
            weakref.finalize(connection, freed.set)
            del connection
            await freed.wait()
