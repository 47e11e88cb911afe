"""Engine connections: fragmented frames, errors and connect timeouts."""

import asyncio
import socket
import struct
import time

import pytest

from infctl_daemon.gateway.upstream import connection as module
from infctl_daemon.gateway.upstream.connection import EngineConnection
from infctl_daemon.gateway.upstream.frames import CumulativeReader
from infctl_daemon.gateway.upstream.poller import Poller
from infctl_daemon.gateway.upstream.request import http_request
from tests.unit.gateway.engine_frames import HEAD, Listener, frame


async def receive(pieces, before=lambda: None, poller=None, reset=False):
    """What a listener is told by an engine that sends `pieces`, each as a chunk and a packet of its own."""

    async def serve(reader, writer):
        await reader.readuntil(b"\r\n\r\n")
        writer.write(HEAD)
        for piece in pieces:
            writer.write(b"%x\r\n%s\r\n" % (len(piece), piece))
            await writer.drain()
            await asyncio.sleep(0.01)
        if reset:
            writer.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        else:
            writer.write(b"0\r\n\r\n")
        writer.close()

    server = await asyncio.start_server(serve, "127.0.0.1", 0)
    async with server:
        port = server.sockets[0].getsockname()[1]
        listener = Listener()
        connection = EngineConnection(listener, http_request("http://h", "", b"{}"), CumulativeReader(1000))
        connection.start("127.0.0.1", port, None, poller)
        before()
        async with asyncio.timeout(20):
            end = await listener.ended
        return listener.ids, end


@pytest.mark.parametrize("with_poller", [False, True])
@pytest.mark.parametrize(
    "pieces",
    [
        [frame(1), frame(2), frame(3)],
        [frame(1) + frame(2), frame(3)],
        [frame(1)[:20], frame(1)[20:] + frame(2)[:-1], b"\n", frame(3)],
        [frame(1), frame(2, b""), b"\n\n" + frame(3)],
    ],
    ids=["whole", "two at once", "in pieces", "cut before its end"],
)
async def test_fragmented_frames_are_reassembled(pieces, with_poller):
    ids, end = await receive([*pieces, b"data: [DONE]\n\n"], poller=Poller() if with_poller else None)
    assert ids == [1, 2, 3]
    assert end.done


@pytest.mark.parametrize("with_poller", [False, True])
async def test_reset_is_reported_after_the_frames(with_poller):
    ids, end = await receive([frame(1), frame(2)], poller=Poller() if with_poller else None, reset=True)
    assert ids == [1, 2]
    assert "reset" in end.why


async def test_wrong_chunk_length_is_invalid_http():
    listener = Listener()
    connection = EngineConnection(listener, b"", CumulativeReader(1000))
    connection.data_received(HEAD + b"%x\r\n%s\r\n" % (len(frame(1)), frame(1)))
    connection.data_received(b"%x\r\n%s\r\n" % (len(frame(2)) - 1, frame(2)))
    assert listener.ids == [1]
    assert "invalid HTTP" in (await listener.ended).why


async def test_process_pause_does_not_time_out_a_connection(monkeypatch):
    monkeypatch.setattr(module, "CONNECT_TIMEOUT", 0.3)
    ids, end = await receive([frame(2), b"data: [DONE]\n\n"], before=lambda: time.sleep(0.8))
    assert (ids, end.connected) == ([1, 2], True)


async def test_slow_loop_turns_do_not_time_out_a_connection(monkeypatch):
    monkeypatch.setattr(module, "CONNECT_TIMEOUT", 0.02)

    def hold_loop(turns=12):
        time.sleep(0.03)
        if turns:
            asyncio.get_running_loop().call_soon(hold_loop, turns - 1)

    ids, end = await receive([frame(2), b"data: [DONE]\n\n"], before=hold_loop)
    assert (ids, end.connected) == ([1, 2], True)


async def test_connect_times_out(monkeypatch):
    monkeypatch.setattr(module, "CONNECT_TIMEOUT", 0.3)

    async def never(*_, **__):
        await asyncio.Event().wait()

    monkeypatch.setattr(asyncio.get_running_loop(), "create_connection", never)
    listener = Listener()
    EngineConnection(listener, b"", CumulativeReader(1000)).start("127.0.0.1", 1)
    async with asyncio.timeout(20):
        end = await listener.ended
    assert (end.connected, end.why) == (False, "connection timed out")


async def test_listener_bug_logs_its_traceback(capsys):
    listener = Listener()
    listener.on_frame = lambda frame: 1 // 0
    EngineConnection(listener, b"", CumulativeReader(1000)).data_received(
        HEAD + b"%x\r\n%s\r\n" % (len(frame(1)), frame(1))
    )
    assert "invalid HTTP" not in (await listener.ended).why
    assert "ZeroDivisionError" in capsys.readouterr().out
