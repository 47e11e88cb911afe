"""Polls reuse a connection without hiding a dead engine; each generation request opens a new one."""

import asyncio
import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import aiohttp
import pytest

from infctl.domain.errors import NotReady
from infctl_daemon.engine.client import BODY_LIMIT, EngineClient

LOADS = {"loads": [{"timestamp": 1.5, "num_running_reqs": 0, "num_waiting_reqs": 0}]}
ANSWER = {"output_ids": [7], "text": "x", "meta_info": {"finish_reason": {"type": "length"}}}


class Server:
    """Speaks as much HTTP as is needed; counts connections and can close or freeze them."""

    def __init__(self) -> None:
        self.connections: list[asyncio.StreamWriter] = []
        self.frozen = False

    async def __call__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.connections.append(writer)
        try:
            while head := await reader.readuntil(b"\r\n\r\n"):
                size = next((int(x[15:]) for x in head.lower().split(b"\r\n") if x.startswith(b"content-length:")), 0)
                await reader.readexactly(size)
                if self.frozen:
                    continue
                body = json.dumps(ANSWER if head.startswith(b"POST") else LOADS).encode()
                writer.write(b"HTTP/1.1 200 OK\r\ncontent-length: %d\r\n\r\n%s" % (len(body), body))
        except asyncio.IncompleteReadError, ConnectionError:
            pass
        finally:
            writer.close()

    def close_all(self) -> None:
        for writer in self.connections:
            writer.close()


@asynccontextmanager
async def engine_of(server: Server) -> AsyncIterator[tuple[EngineClient, asyncio.Server]]:
    listening = await asyncio.start_server(server, "127.0.0.1", 0)
    port = listening.sockets[0].getsockname()[1]
    session = aiohttp.ClientSession(connector=aiohttp.TCPConnector(force_close=True))
    async with session, aiohttp.ClientSession() as pool:
        yield EngineClient(session, pool, f"http://127.0.0.1:{port}", "key"), listening
    listening.close()
    server.close_all()


async def test_reading_keeps_one_connection_and_a_generation_takes_a_new_one() -> None:
    server = Server()
    async with engine_of(server) as (engine, _):
        for _ in range(3):
            assert (await engine.loads()).stamps == (1.5,)
        assert len(server.connections) == 1
        for _ in range(2):
            assert (await engine.generate([1], 1, "r", 5.0)).ids == (7,)
        assert len(server.connections) == 3


async def test_closed_connection_is_replaced() -> None:
    server = Server()
    async with engine_of(server) as (engine, _):
        await engine.loads()
        server.close_all()
        assert (await engine.loads()).stamps == (1.5,)
        assert len(server.connections) == 2


async def test_pool_does_not_hide_dead_engine() -> None:
    server = Server()
    async with engine_of(server) as (engine, listening):
        await engine.loads()
        listening.close()
        server.close_all()
        with pytest.raises(NotReady):
            await engine.loads()


async def test_frozen_engine_times_out() -> None:
    server = Server()
    async with engine_of(server) as (engine, _):
        await engine.loads()
        server.frozen = True
        with pytest.raises(NotReady, match="no response within"):
            await engine.loads(0.1)
        server.frozen = False
        assert (await engine.loads(5.0)).stamps == (1.5,)
        assert len(server.connections) == 2


@pytest.mark.parametrize(
    "response",
    [
        b"HTTP/1.1 200 OK\r\ncontent-le",
        b"HTTP/1.1 200 OK\r\ncontent-length: 50\r\n\r\n{",
        b"HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n5\r\nab",
        b"SSH-2.0-OpenSSH_9.2\r\n\r\n",
        b"HTTP/1.1 200 OK\r\n\r\n" + b" " * (BODY_LIMIT + 1),
        b"",
    ],
    ids=["cut off in the head", "cut off", "cut off in a chunk", "not HTTP", "too long", "nothing"],
)
async def test_bad_response_fails(response: bytes) -> None:
    class BadServer(Server):
        async def __call__(self, reader, writer):
            await reader.readuntil(b"\r\n\r\n")
            writer.write(response)
            writer.close()

    async with engine_of(BadServer()) as (engine, _):
        with pytest.raises(NotReady, match=r"Error|larger than"):
            await engine.ready_status(20)
