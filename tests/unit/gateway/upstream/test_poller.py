"""Batched polling keeps each connection's order, isolates errors, and reports how connections end."""

import asyncio
import socket
from contextlib import asynccontextmanager

from infctl_daemon.gateway.upstream.poller import BATCH_DIVISOR, CACHE_BYTES, MIN_BATCH, Poller
from tests.support.clients.stream_client import until


class Ear(asyncio.Protocol):
    """One end of a connection; what comes is told by `poller` from the second piece on, as with engines."""

    def __init__(self, poller, told):
        self.poller = poller
        self.told = told
        self.number = None
        self.lost = asyncio.Event()

    def connection_made(self, transport):
        self.transport = transport

    def data_received(self, data):
        if self.number is None:
            self.number = self.poller.register(self.transport, self)
        self.told(self, data)

    def drained(self, fast_paths): ...

    def abort(self):
        self.transport.abort()

    def connection_lost(self, error):
        self.poller.unregister(self.number)
        self.lost.set()


@asynccontextmanager
async def connections(count, told, poller):
    loop = asyncio.get_running_loop()
    sources = []
    theirs = []
    for _ in range(count):
        ours, other = socket.socketpair()
        _, source = await loop.create_connection(lambda: Ear(poller, told), sock=ours)
        other.sendall(b"first")
        sources.append(source)
        theirs.append(other)
    await until(lambda: all(source.number is not None for source in sources), 20, "all are read together")
    try:
        yield sources, theirs
    finally:
        for one in theirs:
            one.close()
        async with asyncio.timeout(20):
            for source in sources:
                await source.lost.wait()


class Client:
    """Takes what a client is sent."""

    def __init__(self, wrote, closing=False):
        self.write = wrote
        self.is_closing = lambda: closing


async def test_all_is_heard_before_any_client_is_told():
    happened = []
    poller = Poller()

    def told(source, data):
        if data != b"first":
            happened.append("heard")
            poller.write(Client(lambda data: happened.append("told")), [data], len(data))

    async with connections(3, told, poller) as (_, theirs):
        for one in theirs:
            one.sendall(b"more")
        await until(lambda: len(happened) == 6, 20, "all were heard and told")
    assert happened == ["heard"] * 3 + ["told"] * 3


async def test_what_fails_for_one_connection_ends_that_one_only(capsys):
    said = []

    def told(source, data):
        if data == b"bad":
            raise RuntimeError("of this one")
        said.append(data)

    async with connections(2, told, Poller()) as (sources, theirs):
        theirs[0].sendall(b"bad")
        theirs[1].sendall(b"good")
        async with asyncio.timeout(20):
            await sources[0].lost.wait()
        await until(lambda: b"good" in said, 20, "the other one is heard")
        assert not sources[1].lost.is_set()
    assert "of this one" in capsys.readouterr().out


async def test_what_cannot_be_said_to_one_client_is_said_to_the_others():
    happened = []

    class Mouth:
        def __init__(self, name):
            self.name = name

        def flush(self):
            if self.name == b"dumb":
                raise RuntimeError("of this one")
            happened.append(self.name)

        def on_error(self, error):
            happened.append(f"{self.name} {error}")

    poller = Poller()
    async with connections(3, lambda source, data: data == b"first" or poller.flush_soon(Mouth(data)), poller) as (
        _,
        theirs,
    ):
        for one, word in zip(theirs, (b"a", b"dumb", b"b"), strict=True):
            one.sendall(word)
        await until(lambda: len(happened) == 3, 20, "all were told")
    assert sorted(happened, key=str) == sorted([b"a", b"b", "b'dumb' of this one"], key=str)


async def test_more_than_a_round_takes_are_all_heard():
    said = []
    async with connections(MIN_BATCH + 5, lambda source, data: said.append(data), Poller()) as (_, theirs):
        for one in theirs:
            one.sendall(b"more")
        await until(lambda: said.count(b"more") == MIN_BATCH + 5, 20, "all were heard")


async def test_outside_of_a_round_a_client_is_told_at_once_and_one_that_has_gone_nothing():
    wrote = []
    Poller().write(Client(wrote.append), [b"now"], 3)
    Poller().write(Client(wrote.append, closing=True), [b"never"], 5)
    assert wrote == [b"now"]


async def test_a_batch_grows_with_the_number_of_streams():
    said = []
    poller = Poller()
    async with connections(BATCH_DIVISOR * (MIN_BATCH + 1), lambda source, data: said.append(data), poller) as (
        _,
        theirs,
    ):
        for one in theirs:
            one.sendall(b"more")
        said.clear()
        poller._poll()
        assert len(said) == MIN_BATCH + 1


async def test_long_frames_are_handled_a_few_at_a_time_and_each_once():
    happened = []
    poller = Poller()

    def told(source, data):
        if data != b"first":
            happened.append(len(data))
            poller.write(Client(lambda data: happened.append("told")), [b"x"], 1)

    size = CACHE_BYTES // 4 + 1
    async with connections(6, told, poller) as (_, theirs):
        for one in theirs:
            one.sendall(bytes(size))
        await until(lambda: len(happened) >= 12, 20, "all were heard and told")
    assert happened == [size] * 4 + ["told"] * 4 + [size] * 2 + ["told"] * 2
