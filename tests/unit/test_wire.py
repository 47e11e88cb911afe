"""A connection of our own to an engine: a request leaves at once, and each end is told as the event loop's would be."""

import asyncio
import contextlib
import gc
import socket
import struct
import time
import weakref

import psutil
import pytest

from infctl_daemon.gateway import upstream
from infctl_daemon.gateway.breaks import of_end
from infctl_daemon.gateway.rounds import Rounds
from infctl_daemon.gateway.spares import Spares
from infctl_daemon.gateway.upstream import Upstream
from infctl_daemon.gateway.wire import Wires
from tests.support.witness import until
from tests.unit.test_lane import chunk
from tests.unit.test_upstream import HEAD, Listener, frame

ANSWER = HEAD + chunk(frame(1))
LARGE = bytes(range(256)) * 80_000  # more than any socket takes


@pytest.fixture
def engine():
    """Listens; one connection finds room before it is accepted."""
    with socket.create_server(("127.0.0.1", 0), backlog=0) as listener:
        listener.setblocking(False)
        yield listener


def ask(at, body=b"{}", *, own=True):
    """`own`: by a wire, else by the event loop's connection."""
    listener, spares = Listener(), Spares()
    spares.renew = lambda at: None
    one = Upstream(listener, b"POST", body, 1000)
    one.start(*at[:2], None, Rounds(), spares if own else None)
    return one, listener


async def accept(engine):
    return (await asyncio.wait_for(asyncio.get_running_loop().sock_accept(engine), 20))[0]


async def take(connection, size):
    taken = bytearray()
    async with asyncio.timeout(20):
        while len(taken) < size and (piece := await asyncio.get_running_loop().sock_recv(connection, 1 << 20)):
            taken += piece
    return taken


async def end_of(listener):
    end = await asyncio.wait_for(listener.ended, 20)
    await asyncio.sleep(0)  # its socket is closed a turn later
    return end


async def test_a_request_is_there_without_a_turn_of_the_loop(engine):
    _, listener = ask(engine.getsockname())
    engine.settimeout(20)
    with engine.accept()[0] as connection:
        connection.settimeout(20)
        assert connection.recv(100) == b"POST{}"
    await end_of(listener)


async def test_a_long_one_leaves_as_there_is_room_and_costs_nothing_afterwards(engine):
    _, listener = ask(engine.getsockname(), LARGE)
    with await accept(engine) as connection:
        assert await take(connection, 4 + len(LARGE)) == b"POST" + LARGE
        before = time.process_time()
        await asyncio.sleep(0.3)
        assert time.process_time() - before < 0.05, "nobody asks any more whether there is room"
        connection.send(ANSWER)
    await end_of(listener)
    assert listener.ids == [1]


@pytest.mark.parametrize("own", [True, False], ids=["wire", "loop"])
@pytest.mark.parametrize(
    ("said", "reset", "ids", "kind"),
    [
        (b"", False, [], "refused"),
        (b"", True, [], "refused"),
        (HEAD, False, [], "eof"),
        (HEAD, True, [], "reset"),
        (ANSWER, False, [1], "eof"),
        (ANSWER, True, [1], "reset"),
        (b"SSH-2.0-OpenSSH_9.2\r\n", False, [], "refused"),
    ],
)
async def test_each_end_has_the_same_name(engine, own, said, reset, ids, kind):
    one, listener = ask(engine.getsockname(), own=own)
    with await accept(engine) as connection:
        await take(connection, 6)
        connection.send(said)
        await until(lambda: not said.startswith(HEAD) or one._status, 20, "it is heard")
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", reset, 0))
    assert (of_end(await end_of(listener))[0], listener.ids) == (kind, ids)


async def test_an_engine_that_refuses_what_it_has_not_read_is_heard(engine):
    _, listener = ask(engine.getsockname(), LARGE)
    with await accept(engine) as connection:
        connection.send(b"HTTP/1.1 401 Unauthorized\r\ncontent-length: 0\r\n\r\n")
    assert (await end_of(listener)).status == 401


async def test_where_nobody_listens_that_is_told_later_and_nothing_stays():
    with socket.socket() as nobody:
        nobody.bind(("127.0.0.1", 0))
        gc.collect()
        gc.disable()
        try:
            one, listener = ask(nobody.getsockname())
            assert not listener.ended.done(), "who starts an attempt has not written it down yet"
            seen, files = weakref.ref(one), psutil.Process().num_fds()
            del one
            end = await end_of(listener)
            assert (end.connected, end.why) == (False, "Connection refused")
            assert seen() is None and psutil.Process().num_fds() < files
        finally:
            gc.enable()


@pytest.mark.parametrize("patience", [0.05, 20.0])
async def test_a_connection_that_takes_its_time_is_waited_for_so_long(engine, monkeypatch, patience):
    monkeypatch.setattr(upstream, "CONNECT_TIMEOUT", patience)
    with socket.create_connection(engine.getsockname()):  # the kernel drops the next one's first packet
        _, listener = ask(engine.getsockname())
        if patience < 1:
            assert (await end_of(listener)).why == "no connection in time"
            return
        (await accept(engine)).close()
        with await accept(engine) as connection:
            assert await take(connection, 6) == b"POST{}"
    await end_of(listener)


async def test_one_that_was_made_late_is_not_given_up_for_that(engine, monkeypatch):
    monkeypatch.setattr(upstream, "CONNECT_TIMEOUT", 600.0)
    with socket.create_connection(engine.getsockname()):
        one, listener = ask(engine.getsockname())
        (await accept(engine)).close()
        with await accept(engine) as connection:
            await take(connection, 6)
            one._no_connection(600.0, 0.0, 0)
            assert not listener.ended.done()
    await end_of(listener)


async def test_an_attempt_that_is_closed_ends_its_connection(engine):
    one, listener = ask(engine.getsockname(), LARGE)
    with await accept(engine) as connection:
        one.close()
        with contextlib.suppress(ConnectionResetError):
            assert len(await take(connection, 2 * len(LARGE))) < len(LARGE)
    assert not listener.ended.done()


async def test_a_name_is_looked_up_by_the_loop(engine):
    at = "localhost", engine.getsockname()[1]
    assert Wires().open(at, asyncio.Protocol()) is None
    _, listener = ask(at)
    with await accept(engine) as connection:
        assert await take(connection, 6) == b"POST{}"
    await end_of(listener)


async def test_a_protocol_that_fails_loses_its_own_connection_only(engine):
    class Ear(asyncio.Protocol):
        def __init__(self):
            self.lost = asyncio.get_running_loop().create_future()

        def data_received(self, data):
            assert data == b"good"

        def connection_lost(self, exc):
            self.lost.set_result(exc)

    wires, ears = Wires(), {b"bad": Ear(), b"good": Ear()}
    with contextlib.ExitStack() as connections:
        for word, ear in ears.items():
            wires.open(engine.getsockname(), ear).write(b"?")
            connection = connections.enter_context(await accept(engine))
            await take(connection, 1)
            connection.send(word)
        assert isinstance(await asyncio.wait_for(ears[b"bad"].lost, 20), AssertionError)
        assert not ears[b"good"].lost.done()
    assert await asyncio.wait_for(ears[b"good"].lost, 20) is None
