"""Batched polling keeps each connection's order, isolates errors, and reports how connections end."""

import asyncio
import socket
from contextlib import asynccontextmanager

from infctl_daemon.gateway.upstream.poller import BATCH_DIVISOR, CACHE_BYTES, MIN_BATCH, Poller
from tests.support.clients.stream_client import until


class Source(asyncio.Protocol):
    """One end of a connection; what comes is told by `poller` from the second piece on, as with engines."""

    def __init__(self, poller, on_data):
        self.poller = poller
        self.on_data = on_data
        self.fd = None
        self.lost = asyncio.Event()

    def connection_made(self, transport):
        self.transport = transport

    def data_received(self, data):
        if self.fd is None:
            self.fd = self.poller.register(self.transport, self)
        self.on_data(self, data)

    parse = data_received

    def drained(self, fast_paths): ...

    def abort(self):
        self.transport.abort()

    def connection_lost(self, error):
        self.poller.unregister(self.fd)
        self.lost.set()


@asynccontextmanager
async def connections(count, on_data, poller):
    loop = asyncio.get_running_loop()
    sources = []
    engines = []
    for _ in range(count):
        local, engine = socket.socketpair()
        _, source = await loop.create_connection(lambda: Source(poller, on_data), sock=local)
        engine.sendall(b"first")
        sources.append(source)
        engines.append(engine)
    await until(lambda: all(source.fd is not None for source in sources), 20, "all are read together")
    try:
        yield sources, engines
    finally:
        for engine_socket in engines:
            engine_socket.close()
        async with asyncio.timeout(20):
            for source in sources:
                await source.lost.wait()


class Client:
    """Takes what a client is sent."""

    def __init__(self, write, closing=False):
        self.write = write
        self.is_closing = lambda: closing


async def test_batch_reads_before_it_writes():
    events = []
    poller = Poller()

    def on_data(source, data):
        if data != b"first":
            events.append("heard")
            poller.write(Client(lambda data: events.append("told")), [data], len(data))

    async with connections(3, on_data, poller) as (_, engines):
        for engine_socket in engines:
            engine_socket.sendall(b"more")
        await until(lambda: len(events) == 6, 20, "all were heard and told")
    assert events == ["heard"] * 3 + ["told"] * 3


async def test_read_error_ends_only_its_connection(capsys):
    received = []

    def on_data(source, data):
        if data == b"bad":
            raise RuntimeError("of this one")
        received.append(data)

    async with connections(2, on_data, Poller()) as (sources, engines):
        engines[0].sendall(b"bad")
        engines[1].sendall(b"good")
        async with asyncio.timeout(20):
            await sources[0].lost.wait()
        await until(lambda: b"good" in received, 20, "the other one is heard")
        assert not sources[1].lost.is_set()
    assert "of this one" in capsys.readouterr().out


async def test_flush_error_affects_only_its_client():
    events = []

    class Response:
        def __init__(self, name):
            self.name = name

        def flush(self):
            if self.name == b"dumb":
                raise RuntimeError("of this one")
            events.append(self.name)

        def on_error(self, error):
            events.append(f"{self.name} {error}")

    poller = Poller()
    async with connections(3, lambda source, data: data == b"first" or poller.flush_soon(Response(data)), poller) as (
        _,
        engines,
    ):
        for engine_socket, payload in zip(engines, (b"a", b"dumb", b"b"), strict=True):
            engine_socket.sendall(payload)
        await until(lambda: len(events) == 3, 20, "all were told")
    assert sorted(events, key=str) == sorted([b"a", b"b", "b'dumb' of this one"], key=str)


async def test_sockets_beyond_a_batch_are_read():
    received = []
    async with connections(MIN_BATCH + 5, lambda source, data: received.append(data), Poller()) as (_, engines):
        for engine_socket in engines:
            engine_socket.sendall(b"more")
        await until(lambda: received.count(b"more") == MIN_BATCH + 5, 20, "all were heard")


async def test_write_outside_a_batch_is_immediate():
    written = []
    Poller().write(Client(written.append), [b"now"], 3)
    Poller().write(Client(written.append, closing=True), [b"never"], 5)
    assert written == [b"now"]


async def test_a_batch_grows_with_the_number_of_streams():
    received = []
    poller = Poller()
    async with connections(BATCH_DIVISOR * (MIN_BATCH + 1), lambda source, data: received.append(data), poller) as (
        _,
        engines,
    ):
        for engine_socket in engines:
            engine_socket.sendall(b"more")
        received.clear()
        poller._poll()
        assert len(received) == MIN_BATCH + 1


async def test_long_frames_split_a_batch():
    events = []
    poller = Poller()

    def on_data(source, data):
        if data != b"first":
            events.append(len(data))
            poller.write(Client(lambda data: events.append("told")), [b"x"], 1)

    size = CACHE_BYTES // 4 + 1
    async with connections(6, on_data, poller) as (_, engines):
        for engine_socket in engines:
            engine_socket.sendall(bytes(size))
        await until(lambda: len(events) >= 12, 20, "all were heard and told")
    assert events == [size] * 4 + ["told"] * 4 + [size] * 2 + ["told"] * 2
