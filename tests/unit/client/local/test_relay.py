"""A cut relay withholds data and disconnects, and delivers them in order once it is restored."""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass, field

import pytest

from infctl.client.local.relay import Wire
from infctl.client.local.wires import Line
from tests.support.clusters.noded import until

TIMEOUT = 20.0
QUIET = 0.2  # silence is only ever looked at for so long: a slow machine makes no test fail


@dataclass
class Peer:
    """Who listens behind the relay: everything that it heard, and whether the connection ended."""

    writers: list[asyncio.StreamWriter] = field(default_factory=list)
    received: bytes = b""
    ends: int = 0

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.writers.append(writer)
        try:
            while data := await reader.read(4096):
                self.received += data
        except ConnectionError:
            pass
        self.ends += 1
        writer.close()


@dataclass
class Link:
    wire: Wire
    peer: Peer
    port: int
    callers: list[asyncio.StreamWriter] = field(default_factory=list)

    async def call(self) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        reader, writer = await asyncio.open_connection("127.0.0.1", self.port)
        self.callers.append(writer)
        return reader, writer


@asynccontextmanager
async def relay() -> AsyncIterator[Link]:
    peer = Peer()
    upstream = await asyncio.start_server(peer.serve, "127.0.0.1", 0)
    to = upstream.sockets[0].getsockname()
    wire = Wire(Line("line", "end", ("127.0.0.1", 0), (to[0], to[1])))
    server = await wire.listen()
    link = Link(wire, peer, server.sockets[0].getsockname()[1])
    try:
        yield link
    finally:
        wire.cut(())
        for writer in link.callers:
            writer.close()
        await wait_until(lambda: not wire.pairs and peer.ends == len(peer.writers))
        server.close()
        upstream.close()


async def wait_until(condition: Callable[[], bool]) -> None:
    async def check() -> bool:
        return condition()

    await until(check, TIMEOUT, "what was to come")


async def assert_silent(reader: asyncio.StreamReader) -> None:
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(reader.read(1), QUIET)


async def test_cut_delays_data_and_keeps_its_order() -> None:
    async with relay() as link:
        reader, writer = await link.call()
        writer.write(b"one ")
        await wait_until(lambda: link.peer.received == b"one ")
        assert link.wire.cut(("up", "down")) == 1
        writer.write(b"two ")
        link.peer.writers[0].write(b"answer")
        await assert_silent(reader)
        assert link.peer.received == b"one "
        link.wire.cut(())
        assert await asyncio.wait_for(reader.readexactly(6), TIMEOUT) == b"answer"
        await wait_until(lambda: link.peer.received == b"one two ")


async def test_one_way_cut() -> None:
    async with relay() as link:
        reader, writer = await link.call()
        writer.write(b"one")
        await wait_until(lambda: link.peer.received == b"one")
        link.wire.cut(("up",))
        link.peer.writers[0].write(b"answer")
        assert await asyncio.wait_for(reader.readexactly(6), TIMEOUT) == b"answer"
        writer.write(b"two")
        await asyncio.sleep(QUIET)
        assert link.peer.received == b"one"


async def test_cut_delays_a_close() -> None:
    async with relay() as link:
        reader, writer = await link.call()
        writer.write(b"one")
        await wait_until(lambda: link.peer.received == b"one")
        link.wire.cut(("up", "down"))
        link.peer.writers[0].close()
        await assert_silent(reader)
        link.wire.cut(())
        assert await asyncio.wait_for(reader.read(), TIMEOUT) == b""
        await wait_until(lambda: link.peer.ends == 1)
        await wait_until(lambda: not link.wire.pairs)


async def test_connection_during_a_cut_waits() -> None:
    async with relay() as link:
        link.wire.cut(("down",))
        reader, writer = await link.call()
        writer.write(b"hello")
        await assert_silent(reader)
        assert not link.peer.writers
        link.wire.cut(())
        await wait_until(lambda: link.peer.received == b"hello")


async def test_refused_upstream_closes_the_caller() -> None:
    async with relay() as link:
        link.wire.line = Line("line", "end", ("127.0.0.1", 0), ("127.0.0.1", 1))
        reader, _ = await link.call()
        with pytest.raises(ConnectionError):
            assert await asyncio.wait_for(reader.read(), TIMEOUT) == b"", "an end will do, too"
            raise ConnectionError
