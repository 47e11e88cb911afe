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
from infctl_daemon.gateway.delivery.respond import PositionWaiter
from infctl_daemon.gateway.delivery.response_writer import ResponseWriter
from infctl_daemon.gateway.protocols.chat.parsed_response import ParsedChatResponseEncoder
from infctl_daemon.gateway.streams.attempt import Attempt
from infctl_daemon.gateway.streams.ports import Placement
from infctl_daemon.gateway.tokenizer.checksum import crc_of
from infctl_daemon.gateway.upstream.frames import IncrementalReader
from infctl_daemon.gateway.upstream.last_seen import LastSeen
from infctl_daemon.gateway.upstream.poller import VECTORED_WRITE_BYTES, Poller
from infctl_engine.protocol import WireFrame
from tests.unit.gateway.byte_tokenizers import TOKENIZER, ids_of
from tests.unit.gateway.engine_frames import HEAD, chunk
from tests.unit.gateway.fake_streams import BATCH, FORMS, Reader, stream_of

PARSED = replace(BATCH, parsing=ParserOptions(engine_calls=True))
ENCODERS = {**FORMS, "parsed": partial(ParsedChatResponseEncoder, PARSED, 1, TOKENIZER, None, "r1")}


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


class RecordingAttempt(Attempt):
    """Notes how its connection ended, instead of looking for another worker."""

    fast_paths = True
    why = ""

    def on_drained(self, fast_paths, number):
        if self.fast_paths:
            super().on_drained(fast_paths, number)

    def on_end(self, end):
        self.why = end.why


class Relay:
    """One stream between two real sockets. The engine has sent `ids`, and the client has `received_bytes`."""

    async def open(self, kind, fast_paths, stops):
        loop = asyncio.get_running_loop()
        self.ids = []
        self.received_bytes = b""
        stream = self.stream = stream_of(stops)
        self.is_parsed = kind == "parsed"
        if self.is_parsed:
            stream.job.request = replace(stream.job.request, parser_state="state")
        frames = IncrementalReader(256, "r1", parsed=self.is_parsed)
        stream.placement = Placement(launch="a-1")
        self.last_seen = LastSeen(time.monotonic)
        self.poller = Poller(self.last_seen)
        self.engine, inward = socket.socketpair()
        self.client, outward = socket.socketpair()
        self.client.setblocking(False)
        outward.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 4096)
        self.transport, _ = await loop.create_connection(asyncio.Protocol, sock=outward)
        self.answer = ResponseWriter(ENCODERS[kind](), PARSED if self.is_parsed else BATCH, poller=self.poller)
        stream.subscribe(self.answer.join("r1", stream.job))
        self.answer.expect(SimpleNamespace(transport=self.transport, begin=bytes))
        attempt = self.attempt = stream.attempt = RecordingAttempt(
            stream, Epoch(1, 1), stream.placement, b"", frames, SimpleNamespace(attempt_ended=id), None, self.last_seen
        )
        attempt.fast_paths = fast_paths
        attempt.upstream._poller = self.poller
        await loop.create_connection(lambda: attempt.upstream, sock=inward)
        await self.send(HEAD)
        for token in ids_of("one"):
            await self.send_tokens([token])
            assert (stream.fast_path is not None) == fast_paths

    async def send(self, data, *, read=True):
        with suppress(ConnectionError):
            self.engine.sendall(data)
        while True:
            for _ in range(6):
                await asyncio.sleep(0)
            try:
                if not read or not (received := self.client.recv(1 << 20)):
                    return
            except BlockingIOError:
                return
            self.received_bytes += received

    def event(self, ids):
        frame = WireFrame("r1", len(self.ids), ids)
        if self.is_parsed:
            frame.deltas = [deltas_of(token) for token in ids]
        return b"data: %b\n\n" % msgspec.json.encode(frame)

    def next(self, ids):
        data = chunk(self.event(ids))
        self.ids += ids
        return data

    async def send_tokens(self, ids, **options):
        await self.send(self.next(ids), **options)

    def outcome(self):
        stream = self.stream
        counts = self.attempt.received, stream.state.committed, self.answer.usage()
        output = stream.tokens, stream.job.deltas, stream.crc, stream.text
        return self.received_bytes, self.answer._queued_frames, output, counts, self.attempt.why


@asynccontextmanager
async def open_relay(kind="generate", *, fast_paths=True, stops=()):
    relay = Relay()
    await relay.open(kind, fast_paths, stops)
    try:
        yield relay
    finally:
        relay.stream._close()
        relay.transport.abort()
        await relay.send(b"", read=False)
        relay.engine.close()
        relay.client.close()
    assert relay.stream.fast_path is None and not relay.poller._fast_paths


async def assert_paths_agree(kind, scenario, stops=()):
    outcomes = []
    for fast_paths in (True, False):
        async with open_relay(kind, fast_paths=fast_paths, stops=stops) as relay:
            outcomes.append((await scenario(relay), *relay.outcome()))
    assert outcomes[0] == outcomes[1]


ACTIONS = ["each", "each", "together", "two", "split", "again", "look", "join", "lookout", "hold", "cancel", "fail"]


@settings(max_examples=150, deadline=None)
@given(
    kind=st.sampled_from(sorted(ENCODERS)),
    stops=st.sampled_from([[], ["STOP"]]),
    steps=st.lists(st.tuples(st.sampled_from(ACTIONS), st.text('a %"\n😀ST', min_size=2, max_size=4)), max_size=8),
)
def test_both_paths_send_the_same_bytes(kind, stops, steps):
    async def scenario(relay):
        stream = relay.stream
        observations = []
        for action, text in steps:
            ids = ids_of(text)
            match action:
                case "together":
                    await relay.send_tokens(ids)
                case "two":
                    await relay.send(relay.next(ids[:1]) + relay.next(ids[1:]))
                case "split":
                    data = relay.next(ids)
                    await relay.send(data[:30])
                    await relay.send(data[30:])
                case "again":
                    await relay.send_tokens([])
                case "look":
                    observations.append((stream.state.committed, stream.text))
                case "join":
                    other = Reader("completion")
                    stream.subscribe(other.part)
                    await relay.send_tokens(ids)
                    other.read()
                    observations.append((other.ids, other.text, other.marks))
                    del stream.subscribers[1:]
                case "lookout":
                    waiter = PositionWaiter(stream, len(stream.tokens) + 1)
                    await relay.send_tokens(ids)
                    observations.append(waiter.reached.is_set())
                    stream.subscribers.remove(waiter)
                case "hold":
                    buffer = stream.start_buffering(lambda: None)
                    await relay.send_tokens(ids)
                    observations.append((relay.received_bytes, buffer.crc))
                    buffer.release(len(stream.tokens))
                    stream.buffer = None
                case "cancel":
                    stream.feed(ev.CancelRequested("client"))
                case "fail":
                    relay.answer.fail(ev.ErrorType.UNAVAILABLE, "this gateway stops")
            for token in ids:
                await relay.send_tokens([token])
        return observations

    uvloop.run(assert_paths_agree(kind, scenario, stops))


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
    async def scenario(relay):
        event = relay.event([77])
        assert good in event
        await relay.send(chunk(event.replace(good, bad)))
        assert relay.stream.tokens == relay.ids

    await assert_paths_agree(kind, scenario)


async def test_deltas_of_several_chunks_stay_on_the_fast_path():
    async def scenario(relay):
        fast_path = relay.stream.fast_path
        await relay.send(b"".join(relay.next([token]) for token in ids_of("a%ST")))
        assert relay.stream.fast_path is fast_path
        assert relay.stream.job.deltas == [deltas_of(token) for token in relay.ids]
        assert b'{"name":"look","arguments":"{}"}' in relay.received_bytes

    await assert_paths_agree("parsed", scenario)


@pytest.mark.parametrize(
    "before", [b'data: {"rid":"r1","at":0,"ids":[],"error":{"message":"no"}}\n\n', b"data: {}\n\n", b""]
)
async def test_batched_frames_skip_no_error(before):
    async def scenario(relay):
        relay.attempt._fail = lambda kind, why: setattr(relay.attempt, "why", why)
        fast_path = relay.stream.fast_path
        await relay.send((chunk(before) if before else relay.next([70])) + relay.next([71]))
        assert before or relay.stream.fast_path is fast_path

    await assert_paths_agree("generate", scenario)


@pytest.mark.parametrize("kind", ["generate", "chat", "parsed"])
async def test_normal_path_continues_repeated_tokens(kind):
    async def scenario(relay):
        for count in range(1, 200):
            await relay.send_tokens([7] * (1 if count % 5 else 3))
            assert (relay.stream.fast_path is not None) == relay.attempt.fast_paths
            if not count % 37:
                relay.stream.close_fast_path()
        assert relay.stream.tokens == relay.ids

    await assert_paths_agree(kind, scenario)


@pytest.mark.parametrize("length", [256, VECTORED_WRITE_BYTES])
async def test_full_socket_keeps_order_and_reopens(length):
    async def scenario(relay):
        await relay.send_tokens(ids_of("a") * length)
        while not relay.transport.get_write_buffer_size():
            await relay.send_tokens([70], read=False)
        assert relay.stream.fast_path is None
        await relay.send_tokens([71], read=False)
        await relay.send(b"")
        await relay.send_tokens([72])
        assert relay.received_bytes.endswith(b"id: %d-%08x\n\n\r\n" % (len(relay.ids), crc_of(relay.ids)))
        assert length == VECTORED_WRITE_BYTES or (relay.stream.fast_path is not None) == relay.attempt.fast_paths

    await assert_paths_agree("generate", scenario)


async def test_only_a_sent_keep_alive_closes_the_fast_path():
    async with open_relay() as relay:
        fast_path = relay.stream.fast_path
        for _ in range(20):
            assert fast_path.take(relay.next([70]), 0.0)
            relay.answer._end_silence()
        assert relay.stream.fast_path is fast_path
        relay.answer._end_silence()
        assert relay.stream.fast_path is None


async def test_reused_descriptor_gets_no_output():
    async with open_relay() as relay:
        number = relay.transport.get_extra_info("socket").fileno()
        reused, peer = socket.socketpair()
        relay.transport.abort()
        await relay.send(b"")
        with reused, peer, socket.socket(fileno=fcntl.fcntl(reused, fcntl.F_DUPFD, number)) as same:
            assert same.fileno() == number
            await relay.send_tokens([70])
            with pytest.raises(BlockingIOError):
                peer.recv(1, socket.MSG_DONTWAIT)


async def test_paused_gateway_holds_output():
    async with open_relay() as relay:
        before = relay.received_bytes
        relay.last_seen.awake_until = 0.0
        relay.last_seen.on_wake = lambda: relay.stream.start_buffering(lambda: None)
        await relay.send_tokens([70])
        assert relay.received_bytes == before and relay.stream.tokens == relay.ids


async def test_fast_path_updates_last_seen_and_text():
    async with open_relay() as relay:
        fast_path = relay.stream.fast_path
        began = time.monotonic()
        for _ in range(10):
            await relay.send_tokens([70] * 64)
        assert relay.stream.fast_path is fast_path and relay.last_seen.frame_at["a-1"] > began
        assert len(relay.stream.detok.text) == len(relay.ids)
