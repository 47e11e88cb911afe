"""What has ended is freed at once: a gateway looks for garbage too seldom to leave any."""

import asyncio
import gc
import weakref
from types import SimpleNamespace

import pytest

from infctl.domain import request_events as ev
from infctl.domain.ids import Epoch
from infctl_daemon.gateway import upstream
from infctl_daemon.gateway.attempt import Attempt
from infctl_daemon.gateway.engine_request import request_head
from infctl_daemon.gateway.prefill_half import PrefillHalf
from infctl_daemon.gateway.upstream import Upstream
from infctl_daemon.runtime.at_once import begin
from tests.unit.test_readers import say, stream_of
from tests.unit.test_upstream import HEAD, Listener


@pytest.fixture(autouse=True)
def no_collection():
    gc.collect()
    gc.disable()
    yield
    gc.enable()


async def test_an_ended_stream():
    stream = stream_of()
    say(stream, [65])
    stream.feed(ev.AttemptFinished(Epoch(1, 1), "a-1", "length", 1))
    assert stream.ended.is_set()
    seen = weakref.ref(stream)
    del stream
    assert seen() is None


@pytest.mark.parametrize("turns", [0, 3])
async def test_what_a_handler_had_in_hand_when_its_client_left(turns):
    async def handle(held):
        await held.wait()

    held = asyncio.Event()
    seen, task = weakref.ref(held), begin(handle(held))
    del held
    for _ in range(turns):
        await asyncio.sleep(0)
    task.cancel()
    await asyncio.wait([task])
    del task
    await asyncio.sleep(0)
    assert seen() is None


async def test_a_stream_on_a_pair():
    core = SimpleNamespace(
        fleet=SimpleNamespace(api_key=lambda launch: ""), tls_for=lambda url: None,
        attempt_started=lambda attempt: None, attempt_ended=lambda attempt: None,
        heard=SimpleNamespace(frame=lambda launch: 0.0),
        joins=lambda launch, attempt: None, leaves=lambda launch, attempt: None,
    )  # fmt: skip
    stream = stream_of()
    stream.attempt = Attempt(core, stream, Epoch(1, 1), "a-1", 0, b"", b"", 1000)
    worker = SimpleNamespace(launch="p-1", url="http://127.0.0.1:1", vocab_size=1000)
    stream.attempt.prefill = PrefillHalf(stream.attempt, worker, b"{}")
    stream.feed(ev.AttemptFinished(Epoch(1, 1), "a-1", "length", 0))
    assert stream.ended.is_set()
    seen = weakref.ref(stream)
    del stream
    assert seen() is None


async def test_a_connection_that_was_refused(monkeypatch):
    monkeypatch.setattr(upstream, "CONNECT_TIMEOUT", 0.05)

    async def refuse(*_, **__):
        raise ConnectionRefusedError

    monkeypatch.setattr(asyncio.get_running_loop(), "create_connection", refuse)
    listener = Listener()
    one = Upstream(listener, b"", b"{}", 1000)
    one.start("127.0.0.1", 1)
    gone = asyncio.Event()
    weakref.finalize(one, gone.set)
    del one
    async with asyncio.timeout(20):
        await listener.ended
        await gone.wait()


async def test_a_connection_to_an_engine():
    async def serve(reader, writer):
        await reader.readuntil(b"\r\n\r\n")
        writer.write(HEAD + b"0\r\n\r\n")
        writer.close()

    server = await asyncio.start_server(serve, "127.0.0.1", 0)
    async with server:
        port = server.sockets[0].getsockname()[1]
        listener = Listener()
        one = Upstream(listener, request_head("x", "/generate", "", 2), b"{}", 1000)
        one.start("127.0.0.1", port)
        async with asyncio.timeout(20):
            await listener.ended
            gone = asyncio.Event()
            weakref.finalize(one, gone.set)
            del one
            await gone.wait()
