"""Connection limits of a listener, in total and per address."""

import asyncio
import contextlib
import socket
import time

import pytest
import uvloop
from aiohttp import web

from infctl_daemon.gateway.server.listener import ACCEPTORS, Listener
from infctl_daemon.gateway.upstream.request import address
from infctl_daemon.runtime.connection_limiter import ConnectionLimiter
from tests.support.clients.stream_client import until


class Echo(asyncio.Protocol):
    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        assert isinstance(transport, asyncio.Transport)
        self.transport = transport

    def data_received(self, data: bytes) -> None:
        self.transport.write(data)


async def test_connection_limit_per_address() -> None:
    limiter = ConnectionLimiter(3, 10.0, per_address=2)
    server = await asyncio.get_running_loop().create_server(limiter.protocol_factory(Echo), "127.0.0.1", 0)
    port = server.sockets[0].getsockname()[1]

    async def connect(address: str) -> tuple[bytes, asyncio.StreamWriter]:
        reader, writer = await asyncio.open_connection("127.0.0.1", port, local_addr=(address, 0))
        writer.write(b"hello\n")
        return (await asyncio.wait_for(reader.readline(), 5))[:12], writer

    async with server:
        first, second, third = [await connect("127.0.0.2") for _ in range(3)]
        assert (first[0], second[0], third[0]) == (b"hello\n", b"hello\n", b"HTTP/1.1 503")
        fourth, fifth = [await connect("127.0.0.3") for _ in range(2)]
        assert (fourth[0], fifth[0]) == (b"hello\n", b"HTTP/1.1 503"), "three are the most of all"
        first[1].close()
        await first[1].wait_closed()
        await until(lambda: limiter.open == 2, 15, "its place is free")
        sixth = await connect("127.0.0.2")
        assert sixth[0] == b"hello\n" and limiter.refused == 2
        for _, writer in (second, third, fourth, fifth, sixth):
            writer.close()


async def test_busy_server_answers_a_request_that_was_on_time():
    timeout = 0.5
    limiter = ConnectionLimiter(9, timeout)

    async def answer(request):
        limiter.request_received(request.protocol)
        return web.Response()

    app = web.Application()
    app.router.add_get("/", answer)
    listener = Listener(app, limiter, None, 75.0)
    reader, writer = await asyncio.open_connection(*address(await listener.open(("127.0.0.1", 0), "--listen")))
    with contextlib.closing(writer):
        await until(lambda: limiter.open, 20, "the connection is accepted", every=0)
        writer.write(b"GET / HTTP/1.1\r\nhost: x\r\n\r\n")
        asyncio.get_running_loop().call_soon(time.sleep, 1.5 * timeout)
        status_line = await asyncio.wait_for(reader.readline(), 20)
    await listener.close()
    assert status_line == b"HTTP/1.1 200 OK\r\n"


async def test_connection_without_a_request_times_out() -> None:
    timeout = 0.4
    limiter = ConnectionLimiter(9, timeout)
    protocols = []

    def make_protocol() -> Echo:
        protocols.append(Echo())
        return protocols[-1]

    async def time_until_closed(after: float) -> float:
        await asyncio.sleep(after)
        began = time.monotonic()
        reader, writer = await asyncio.open_connection(*host_port)
        with contextlib.closing(writer), contextlib.suppress(ConnectionResetError):
            await asyncio.wait_for(reader.read(), 20)
        return time.monotonic() - began

    async with await asyncio.get_running_loop().create_server(
        limiter.protocol_factory(make_protocol), "127.0.0.1", 0
    ) as server:
        host_port = server.sockets[0].getsockname()
        reader, writer = await asyncio.open_connection(*host_port)
        with contextlib.closing(writer):
            await until(lambda: protocols, 20, "it is let in", every=0)
            limiter.request_received(protocols[0])
            assert min(await asyncio.gather(time_until_closed(0.1), time_until_closed(0.3))) >= timeout
            assert await time_until_closed(0.1) >= timeout, "also after a time in which nobody was silent"
            writer.write(b"hello\n")
            assert await asyncio.wait_for(reader.readline(), 20) == b"hello\n"


def test_listener_accepts_in_batches_until_stopped() -> None:
    async def check() -> None:
        limiter = ConnectionLimiter(100, 10.0)
        listener = Listener(web.Application(), limiter, None, 75.0)
        host_port = address(await listener.open(("127.0.0.1", 0), "--listen"))
        with contextlib.ExitStack() as clients:
            for _ in range(ACCEPTORS):
                clients.enter_context(socket.create_connection(host_port))
            while not limiter.open:  # noqa: ASYNC110
                await asyncio.sleep(0)
            assert limiter.open == ACCEPTORS > 1
        listener.stop_accepting()
        with pytest.raises(ConnectionRefusedError):
            await asyncio.open_connection(*host_port)
        await listener.close()

    loop = uvloop.new_event_loop()
    loop.run_until_complete(asyncio.wait_for(check(), 20))
    loop.close()  # not after a failure: it would wait for ever for a listener that is left


async def test_slow_client_timeout_is_set_on_the_socket() -> None:
    async def report_options(request: web.Request) -> web.Response:
        assert request.transport is not None
        sock = request.transport.get_extra_info("socket")
        keep_alive = sock.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE)
        return web.Response(text=f"{sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT)} {keep_alive}")

    app = web.Application()
    app.router.add_get("/", report_options)
    listener = Listener(app, ConnectionLimiter(3, 10.0, slow_client=7.0), None, 75.0)
    reader, writer = await asyncio.open_connection(*address(await listener.open(("127.0.0.1", 0), "--listen")))
    writer.write(b"GET / HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n")
    assert (await asyncio.wait_for(reader.read(), 5)).endswith(b"\r\n\r\n7000 1")
    writer.close()
    await listener.close()
