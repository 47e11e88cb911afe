"""A cut relay withholds data and disconnects, and delivers them in order once it is restored."""

from __future__ import annotations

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
    heard: bytes = b""
    ends: int = 0

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.writers.append(writer)
        try:
            while data := await reader.read(4096):
                self.heard += data
        except ConnectionError:
            pass
        self.ends += 1
        writer.close()


@dataclass
class There:
    wire: Wire
    peer: Peer
    port: int
    callers: list[asyncio.StreamWriter] = field(default_factory=list)

    async def call(self) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        reader, writer = await asyncio.open_connection("127.0.0.1", self.port)
        self.callers.append(writer)
        return reader, writer


@asynccontextmanager
async def relay() -> AsyncIterator[There]:
    peer = Peer()
    behind = await asyncio.start_server(peer.serve, "127.0.0.1", 0)
    to = behind.sockets[0].getsockname()
    wire = Wire(Line("line", "end", ("127.0.0.1", 0), (to[0], to[1])))
    server = await wire.listen()
    there = There(wire, peer, server.sockets[0].getsockname()[1])
    try:
        yield there
    finally:
        wire.cut(())
        for writer in there.callers:
            writer.close()
        await comes(lambda: not wire.pairs and peer.ends == len(peer.writers))
        server.close()
        behind.close()


async def comes(condition: Callable[[], bool]) -> None:
    async def look() -> bool:
        return condition()

    await until(look, TIMEOUT, "what was to come")


async def silent(reader: asyncio.StreamReader) -> None:
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(reader.read(1), QUIET)


async def test_what_is_said_during_a_cut_arrives_after_it_whole_and_in_order() -> None:
    async with relay() as there:
        reader, writer = await there.call()
        writer.write(b"one ")
        await comes(lambda: there.peer.heard == b"one ")
        assert there.wire.cut(("up", "down")) == 1
        writer.write(b"two ")
        there.peer.writers[0].write(b"answer")
        await silent(reader)
        assert there.peer.heard == b"one "
        there.wire.cut(())
        assert await asyncio.wait_for(reader.readexactly(6), TIMEOUT) == b"answer"
        await comes(lambda: there.peer.heard == b"one two ")


async def test_one_way_can_be_silent_while_the_other_passes() -> None:
    async with relay() as there:
        reader, writer = await there.call()
        writer.write(b"one")
        await comes(lambda: there.peer.heard == b"one")
        there.wire.cut(("up",))
        there.peer.writers[0].write(b"answer")
        assert await asyncio.wait_for(reader.readexactly(6), TIMEOUT) == b"answer"
        writer.write(b"two")
        await asyncio.sleep(QUIET)
        assert there.peer.heard == b"one"


async def test_an_end_is_not_heard_of_before_the_cut_is_over() -> None:
    async with relay() as there:
        reader, writer = await there.call()
        writer.write(b"one")
        await comes(lambda: there.peer.heard == b"one")
        there.wire.cut(("up", "down"))
        there.peer.writers[0].close()
        await silent(reader)
        there.wire.cut(())
        assert await asyncio.wait_for(reader.read(), TIMEOUT) == b""
        await comes(lambda: there.peer.ends == 1)
        await comes(lambda: not there.wire.pairs)


async def test_who_calls_during_a_cut_is_taken_and_hears_nothing_until_it_is_over() -> None:
    async with relay() as there:
        there.wire.cut(("down",))
        reader, writer = await there.call()
        writer.write(b"hello")
        await silent(reader)
        assert not there.peer.writers
        there.wire.cut(())
        await comes(lambda: there.peer.heard == b"hello")


async def test_where_nobody_listens_the_caller_is_told_at_once() -> None:
    async with relay() as there:
        there.wire.line = Line("line", "end", ("127.0.0.1", 0), ("127.0.0.1", 1))
        reader, _ = await there.call()
        with pytest.raises(ConnectionError):
            assert await asyncio.wait_for(reader.read(), TIMEOUT) == b"", "an end will do, too"
            raise ConnectionError
