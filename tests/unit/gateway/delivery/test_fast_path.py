"""The fast path and the normal path send a client the same bytes, whatever happens to the stream."""

import asyncio
import fcntl
import socket
import time
from contextlib import asynccontextmanager, suppress
from functools import partial
from types import SimpleNamespace

import msgspec
import pytest
import uvloop
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from infctl.domain.ids import Epoch
from infctl.domain.parsing.output import ParserOptions
from infctl.domain.request import events as ev
from infctl_daemon.gateway.delivery.position_waiter import PositionWaiter
from infctl_daemon.gateway.delivery.response_writer import ResponseWriter
from infctl_daemon.gateway.protocols.chat.parsed_response import ParsedChatResponseEncoder
from infctl_daemon.gateway.streams.attempt import Attempt
from infctl_daemon.gateway.streams.ports import Placement
from infctl_daemon.gateway.tokenizer.checksum import crc_of
from infctl_daemon.gateway.upstream.frames import IncrementalReader
from infctl_daemon.gateway.upstream.last_seen import LastSeen
from infctl_daemon.gateway.upstream.poller import LONG, Poller
from infctl_engine.protocol import WireFrame
from tests.unit.gateway.delivery.test_readers import BUNDLE, FORMS, Reader, stream_of
from tests.unit.gateway.tokenizer.test_detokenizer import TOKENIZER, ids_of
from tests.unit.gateway.upstream.test_connection import HEAD

PARSED = replace(BUNDLE, parsing=ParserOptions(engine_calls=True))
ENCODERS = {**FORMS, "parsed": partial(ParsedChatResponseEncoder, PARSED, 1, TOKENIZER, None, "r1")}


def chunk(body: bytes) -> bytes:
    return b"%x\r\n%b\r\n" % (len(body), body)


def deltas_of(token: int):
    """Return what a made-up parser finds in a token."""
    letter = TOKENIZER.decode([token])
    markers = {
        "S": (("call", "look"), ("arguments", "{")),
        "T": (("arguments", "}"),),
        "a": (("reasoning", "a"),),
        "%": (),
    }
    return markers.get(letter, (("text", letter),))


class Watched(Attempt):
    """Notes how its connection ended, instead of looking for another worker."""

    fast_paths = True
    why = ""

    def on_drained(self, fast_paths, number):
        if self.fast_paths:
            super().on_drained(fast_paths, number)

    def on_end(self, end):
        self.why = end.why


class Road:
    """One stream between two real sockets. `ids` is what the engine has said, `got` what the client has read."""

    async def open(self, kind, fast_paths, stops):
        loop = asyncio.get_running_loop()
        self.ids = []
        self.got = b""
        stream = self.stream = stream_of(stops)
        self.is_parsed = kind == "parsed"
        if self.is_parsed:
            stream.job.request = replace(stream.job.request, parser_state="state")
        frames = IncrementalReader(256, "r1", parsed=self.is_parsed)
        stream.placement = Placement(launch="a-1")
        self.heard = LastSeen(time.monotonic)
        self.poller = Poller(self.heard)
        self.engine, inward = socket.socketpair()
        self.client, outward = socket.socketpair()
        self.client.setblocking(False)
        outward.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 4096)
        self.transport, _ = await loop.create_connection(asyncio.Protocol, sock=outward)
        self.answer = ResponseWriter(ENCODERS[kind](), PARSED if self.is_parsed else BUNDLE, poller=self.poller)
        stream.show(self.answer.join("r1", stream.job))
        self.answer.expect(SimpleNamespace(transport=self.transport, begin=bytes))
        attempt = self.attempt = stream.attempt = Watched(
            stream, Epoch(1, 1), stream.placement, b"", frames, SimpleNamespace(attempt_ended=id), None, self.heard
        )
        attempt.fast_paths = fast_paths
        attempt.upstream._poller = self.poller
        await loop.create_connection(lambda: attempt.upstream, sock=inward)
        await self.send(HEAD)
        for token in ids_of("one"):
            await self.say([token])
            assert (stream.fast_path is not None) == fast_paths

    async def send(self, data, *, read=True):
        with suppress(ConnectionError):
            self.engine.sendall(data)
        while True:
            for _ in range(6):
                await asyncio.sleep(0)
            try:
                if not read or not (more := self.client.recv(1 << 20)):
                    return
            except BlockingIOError:
                return
            self.got += more

    def event(self, ids):
        frame = WireFrame("r1", len(self.ids), ids)
        if self.is_parsed:
            frame.deltas = [deltas_of(token) for token in ids]
        return b"data: %b\n\n" % msgspec.json.encode(frame)

    def next(self, ids):
        data = chunk(self.event(ids))
        self.ids += ids
        return data

    async def say(self, ids, **how):
        await self.send(self.next(ids), **how)

    def outcome(self):
        stream = self.stream
        counts = self.attempt.received, stream.state.committed, self.answer.usage()
        output = stream.tokens, stream.job.deltas, stream.crc, stream.text
        return self.got, self.answer._queued_frames, output, counts, self.attempt.why


@asynccontextmanager
async def road_of(kind="generate", *, fast_paths=True, stops=()):
    road = Road()
    await road.open(kind, fast_paths, stops)
    try:
        yield road
    finally:
        road.stream._close()
        road.transport.abort()
        await road.send(b"", read=False)
        road.engine.close()
        road.client.close()
    assert road.stream.fast_path is None and not road.poller._fast_paths


async def alike(kind, play, stops=()):
    outcomes = []
    for fast_paths in (True, False):
        async with road_of(kind, fast_paths=fast_paths, stops=stops) as road:
            outcomes.append((await play(road), *road.outcome()))
    assert outcomes[0] == outcomes[1]


WAYS = ["each", "each", "together", "two", "split", "again", "look", "join", "lookout", "hold", "cancel", "fail"]


@settings(max_examples=150, deadline=None)
@given(
    kind=st.sampled_from(sorted(ENCODERS)),
    stops=st.sampled_from([[], ["STOP"]]),
    steps=st.lists(st.tuples(st.sampled_from(WAYS), st.text('a %"\n😀ST', min_size=2, max_size=4)), max_size=8),
)
def test_the_same_bytes_arrive_with_a_fast_path_and_without(kind, stops, steps):
    async def play(road):
        stream = road.stream
        seen = []
        for way, text in steps:
            ids = ids_of(text)
            match way:
                case "together":
                    await road.say(ids)
                case "two":
                    await road.send(road.next(ids[:1]) + road.next(ids[1:]))
                case "split":
                    data = road.next(ids)
                    await road.send(data[:30])
                    await road.send(data[30:])
                case "again":
                    await road.say([])
                case "look":
                    seen.append((stream.state.committed, stream.text))
                case "join":
                    other = Reader("completion")
                    stream.show(other.part)
                    await road.say(ids)
                    other.read()
                    seen.append((other.ids, other.text, other.marks))
                    del stream.subscribers[1:]
                case "lookout":
                    lookout = PositionWaiter(stream, len(stream.tokens) + 1)
                    await road.say(ids)
                    seen.append(lookout.reached.is_set())
                    stream.subscribers.remove(lookout)
                case "hold":
                    buffer = stream.held(lambda: None)
                    await road.say(ids)
                    seen.append((road.got, buffer.crc))
                    buffer.release(len(stream.tokens))
                    stream.buffer = None
                case "cancel":
                    stream.feed(ev.CancelRequested("client"))
                case "fail":
                    road.answer.fail(ev.ErrorType.UNAVAILABLE, "this gateway stops")
            for token in ids:
                await road.say([token])
        return seen

    uvloop.run(alike(kind, play, stops))


@pytest.mark.parametrize("kind", ["generate", "chat", "parsed"])
@pytest.mark.parametrize(
    ("good", "bad"),
    [
        *((b"[77]", b"[%b]" % ids) for ids in (b"256", b"-1", b"077", b"7.5", b",", b'"7"', b"\xff", b"\n\n7")),
        (b'"r1"', b'"r2"'),
        (b'"at":3', b'"at":2'),
        (b'"at":3', b'"at":4'),
        (b"data: ", b"event:"),
        (b"}\n\n", b"}\n"),
        (b"}\n\n", b',"deltas":[null]}\n\n'),
        (b"}\n\n", b',"deltas":[[["text","\rid: 9"]]]}\n\n'),
    ],
)
async def test_both_paths_refuse_a_bad_frame(kind, good, bad):
    async def play(road):
        event = road.event([77])
        assert good in event
        await road.send(chunk(event.replace(good, bad)))
        assert road.stream.tokens == road.ids

    await alike(kind, play)


async def test_deltas_of_several_chunks_stay_on_the_fast_path():
    async def play(road):
        fast_path = road.stream.fast_path
        await road.send(b"".join(road.next([token]) for token in ids_of("a%ST")))
        assert road.stream.fast_path is fast_path
        assert road.stream.job.deltas == [deltas_of(token) for token in road.ids]
        assert b'{"name":"look","arguments":"{}"}' in road.got

    await alike("parsed", play)


@pytest.mark.parametrize(
    "before", [b'data: {"rid":"r1","at":0,"ids":[],"error":{"message":"no"}}\n\n', b"data: {}\n\n", b""]
)
async def test_of_frames_that_come_together_none_is_skipped_that_says_more_than_the_last(before):
    async def play(road):
        road.attempt._broken = lambda kind, why: setattr(road.attempt, "why", why)
        fast_path = road.stream.fast_path
        await road.send((chunk(before) if before else road.next([70])) + road.next([71]))
        assert before or road.stream.fast_path is fast_path

    await alike("generate", play)


@pytest.mark.parametrize("kind", ["generate", "chat", "parsed"])
async def test_the_long_way_goes_on_wherever_a_fast_path_has_come_to_in_a_run_of_one_token(kind):
    async def play(road):
        for count in range(1, 200):
            await road.say([7] * (1 if count % 5 else 3))
            assert (road.stream.fast_path is not None) == road.attempt.fast_paths
            if not count % 37:
                road.stream.close_fast_path()
        assert road.stream.tokens == road.ids

    await alike(kind, play)


@pytest.mark.parametrize("length", [256, LONG])
async def test_what_a_full_socket_does_not_take_follows_in_order_and_the_fast_path_opens_again(length):
    async def play(road):
        await road.say(ids_of("a") * length)
        while not road.transport.get_write_buffer_size():
            await road.say([70], read=False)
        assert road.stream.fast_path is None
        await road.say([71], read=False)
        await road.send(b"")
        await road.say([72])
        assert road.got.endswith(b"id: %d-%08x\n\n\r\n" % (len(road.ids), crc_of(road.ids)))
        assert length == LONG or (road.stream.fast_path is not None) == road.attempt.fast_paths

    await alike("generate", play)


async def test_a_fast_path_stays_open_at_the_time_for_a_keep_alive_unless_one_is_sent():
    async with road_of() as road:
        fast_path = road.stream.fast_path
        pinged = asyncio.Queue()
        road.answer._keep_alive = 0
        road.answer._response = SimpleNamespace(write=lambda ping: pinged.put(road.stream.fast_path))
        road.answer._wake.clear()
        waiting = asyncio.create_task(road.answer._wait_for_work())
        for _ in range(20):
            assert fast_path.take(road.next([70]), 0.0)
            await asyncio.sleep(0)
        assert pinged.empty() and road.stream.fast_path is fast_path
        assert await asyncio.wait_for(pinged.get(), 20) is None
        road.answer._wake.set()
        await waiting


async def test_nothing_is_written_to_who_has_the_socket_number_of_a_client_that_is_gone():
    async with road_of() as road:
        number = road.transport.get_extra_info("socket").fileno()
        ours, stranger = socket.socketpair()
        road.transport.abort()
        await road.send(b"")
        with ours, stranger, socket.socket(fileno=fcntl.fcntl(ours, fcntl.F_DUPFD, number)) as same:
            assert same.fileno() == number
            await road.say([70])
            with pytest.raises(BlockingIOError):
                stranger.recv(1, socket.MSG_DONTWAIT)


async def test_a_gateway_that_stood_still_says_nothing_before_it_knows_whose_the_stream_is():
    async with road_of() as road:
        before = road.got
        road.heard.awake_until, road.heard.on_wake = 0.0, lambda: road.stream.held(lambda: None)
        await road.say([70])
        assert road.got == before and road.stream.tokens == road.ids


async def test_frames_in_a_fast_path_are_signs_of_life_and_their_text_is_not_left_to_pile_up():
    async with road_of() as road:
        fast_path = road.stream.fast_path
        began = time.monotonic()
        for _ in range(10):
            await road.say([70] * 64)
        assert road.stream.fast_path is fast_path and road.heard.last["a-1"] > began
        assert len(road.stream.detok.text) == len(road.ids)
