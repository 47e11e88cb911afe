"""A connection on which requests go past the HTTP parser behaves as any other."""

import asyncio
import gc
import json
import ssl
import weakref

import pytest

from tests.support.alike import SHOWN, post, scene_in
from tests.support.certs import HAVE_OPENSSL, Authority
from tests.support.witness import until

HEALTH = b"GET /health HTTP/1.1\r\nhost: h\r\n\r\n"


def asking(*ids, **more):
    return post(json.dumps({"input_ids": ids, **more}))


@pytest.fixture
async def scene(tmp_path):
    async with scene_in(tmp_path) as scene:
        await scene.warm()
        yield scene


async def test_known_requests_and_others_take_turns_on_one_connection(scene):
    connection = await scene.connect()
    for number in range(3):
        assert (await scene.ask(asking(number), connection))[1]["output_ids"] == [number]
        assert (await scene.ask(HEALTH, connection))[1] == {"status": "ok"}
        connection[1].write(asking(7)[:-5])
        await asyncio.sleep(0.05)
        assert (await scene.ask(asking(7)[-5:], connection))[1]["output_ids"] == [7]
    assert scene.gate.examined == 2 + 3


@pytest.mark.parametrize("used", [False, True], ids=["a new connection", "a used one"])
async def test_what_is_sent_during_an_answer_is_answered_after_it_in_order(scene, used):
    connection = await scene.connect()
    if used:
        await scene.ask(HEALTH, connection)
    scene.speaks.clear()
    for data in (asking(5), asking(6), HEALTH):
        connection[1].write(data)
        await until(lambda: len(scene.heard) > 3, 20, "the first one runs")
        await asyncio.sleep(0.05)
    assert len(scene.heard) == 4
    scene.speaks.set()
    answers = [(await scene.ask(b"", connection))[1] for _ in range(3)]
    assert [one.get("output_ids") for one in answers] == [[5], [6], None]


async def test_refusals_that_need_no_wait_leave_the_connection_as_it_was(scene):
    connection = await scene.connect()
    assert (await scene.ask(HEALTH, connection))[0] == 200
    scene.core.leaving = True
    for _ in range(3):
        assert (await scene.ask(asking(5), connection))[0] == 503
        assert (await scene.ask(HEALTH, connection))[0] == 200
    assert scene.gate.examined == 2


@pytest.mark.parametrize(
    "begun",
    [
        post("x" * len(asking(9)))[: -len(asking(9))],
        HEALTH + b"GET /health HTTP/1.1\r\nx-pad: ",
        b"POST /generate HTTP/1.1\r\nhost: h\r\n%btransfer-encoding: chunked\r\n\r\n%x\r\n"
        % (SHOWN.encode(), len(asking(9))),
    ],
    ids=["a body", "a head behind another request", "a chunk"],
)
async def test_a_known_request_inside_another_is_none(scene, begun):
    reader, writer = await scene.connect()
    for data in (begun, asking(9), b"\r\n0\r\n\r\n"):
        writer.write(data)
        await asyncio.sleep(0.1)
    async with asyncio.timeout(20):
        await reader.readuntil(b" 400 ")
    assert len(scene.heard) == 3


async def test_streams_follow_each_other_on_one_connection(tmp_path):
    async with scene_in(tmp_path) as scene:
        await scene.warm(asking(1, stream=True))
        reader, writer = await scene.connect()
        for number in range(3):
            writer.write(asking(number, stream=True))
            said = await asyncio.wait_for(reader.readuntil(b"[DONE]\n\n\r\n0\r\n\r\n"), 20)
            assert said.startswith(b"HTTP/1.1 200") and b'"output_ids":[%d]' % number in said
        assert scene.gate.examined == 2


async def test_who_asks_for_it_has_the_connection_closed_after_the_answer(tmp_path):
    async with scene_in(tmp_path) as scene:
        await scene.warm(data := post(headers=f"{SHOWN}connection: close\r\n"))
        reader, writer = await scene.connect()
        writer.write(data)
        assert b'"output_ids":[1,2]' in await asyncio.wait_for(reader.read(), 20)
        assert scene.gate.examined == 2


async def test_an_idle_connection_is_closed_in_time_and_one_that_waits_for_its_answer_is_not(tmp_path):
    async with scene_in(tmp_path, keepalive_timeout=0.3) as scene:
        await scene.warm()
        scene.gate.door._first_word = 1.0
        connection = await scene.connect()
        scene.speaks.clear()
        asyncio.get_running_loop().call_later(1.5, scene.speaks.set)
        assert (await scene.ask(asking(5), connection))[0] == 200
        assert await asyncio.wait_for(connection[0].read(), 20) == b""
        assert scene.gate.examined == 2


async def test_a_client_that_leaves_ends_its_stream_and_leaves_nothing_behind(scene):
    scene.speaks.clear()
    gc.disable()
    try:
        _, writer = await scene.connect()
        writer.write(asking(5))
        await until(lambda: len(scene.heard) > 3, 20, "it runs")
        (job,) = [weakref.ref(stream) for stream in scene.core.streams.values()]
        writer.close()
        await until(lambda: scene.heard[-1]["rid"] in scene.aborted, 20, "the engine is told")
        await until(lambda: not scene.core.streams and not scene.gate.door.open, 20, "all is over")
        scene.core.tell._journal._pending.clear()  # nobody writes it here
        await until(lambda: job() is None, 20, "its stream is freed")
    finally:
        gc.enable()


async def test_a_gateway_that_stops_ends_idle_connections_and_those_that_wait(scene):
    idle, waiting = await scene.connect(), await scene.connect()
    await scene.ask(asking(5), idle)
    scene.speaks.clear()
    waiting[1].write(asking(6))
    await until(lambda: len(scene.heard) > 4, 20, "it runs")
    async with asyncio.timeout(20):
        await scene.runner.shutdown()
        await scene.runner.server.shutdown(0.1)
        assert [await reader.read() for reader, _ in (idle, waiting)] == [b"", b""]
    await until(lambda: not scene.core.streams, 20, "its stream is over")


@pytest.mark.skipif(not HAVE_OPENSSL, reason="openssl is not installed")
async def test_who_shows_a_certificate_neither_sets_a_precedent_nor_follows_one(tmp_path):
    authority = Authority(tmp_path / "ca")
    authority.issue("gateway")
    without, bob = (ssl.create_default_context(cafile=authority.folder / "ca.pem") for _ in range(2))
    bob.load_cert_chain(authority.issue("bob"), authority.folder / "bob.key")
    async with scene_in(tmp_path, authority.files("gateway")) as scene:

        async def ask(data, tls):
            return (await scene.ask(data, await scene.connect(tls)))[0]

        keyless = post(headers="")
        assert [await ask(keyless, tls) for tls in (bob, bob, bob, without)] == [200, 200, 200, 401]
        assert [await ask(post(), without) for _ in range(3)] == [200] * 3
        assert scene.gate.examined == 4 + 2, "a key is in the bytes"
        assert await ask(post(), bob) == 200 and scene.gate.examined == 4 + 2 + 1
