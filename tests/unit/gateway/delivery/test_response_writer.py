"""Responses with several choices: event ids, slow clients, and a single end."""

import asyncio
import re
import struct
import zlib
from types import SimpleNamespace
from typing import cast

import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer

from infctl.domain.ids import Epoch
from infctl.domain.request import events as ev
from infctl.domain.request.events import ErrorType
from infctl_daemon.gateway.delivery.respond import Responder
from infctl_daemon.gateway.delivery.response_writer import HIGH_WATER, ResponseWriter
from infctl_daemon.gateway.protocols.completions.response import CompletionResponseEncoder
from infctl_daemon.gateway.request.generation import RequestBatch
from infctl_daemon.gateway.request.logprobs import Logprobs
from infctl_daemon.gateway.streams.request_registry import ClientRequest
from infctl_daemon.gateway.tokenizer.checksum import crc_of
from infctl_daemon.gateway.upstream.poller import Poller
from tests.support.clients.stream_client import until
from tests.unit.gateway.fake_streams import Reader, answer_of, context, feed_tokens, jobs, stream_of


class Transport(asyncio.Transport):
    def __init__(self) -> None:
        super().__init__()
        self.sent: list[bytes] = []
        self.waiting = 0

    def get_write_buffer_size(self) -> int:
        return self.waiting

    def is_closing(self) -> bool:
        return False

    def write(self, data: bytes) -> None:  # type: ignore[override]
        size, _, rest = data.partition(b"\r\n")
        assert len(rest) == int(size, 16) + 2
        self.sent.append(rest[:-2])


class Response:
    def __init__(self, transport: Transport) -> None:
        self.transport = transport

    async def prepare(self, request: object) -> None: ...

    async def write(self, data: bytes) -> None:
        if data:
            self.transport.sent.append(data)


class Request:
    version = (1, 1)

    def __init__(self, transport: Transport) -> None:
        self.transport = transport


async def begun(answer: ResponseWriter) -> Transport:
    transport = Transport()
    await answer.begin(Request(transport), Response(transport))  # type: ignore[arg-type]
    return transport


def event_id(*answers: list[int]) -> bytes:
    crcs = [crc_of(ids) for ids in answers]
    digest = zlib.crc32(struct.pack(f"<{len(crcs)}I", *crcs)) if len(crcs) > 1 else crcs[0]
    return b"id: %s-%08x\n\n" % (".".join(str(len(ids)) for ids in answers).encode(), digest)


async def test_frame_is_written_synchronously() -> None:
    answer = answer_of(1)
    transport = await begun(answer)
    answer.choices[0].tokens([5], "a", 1, crc_of([5]), "")
    assert len(transport.sent) == 1 and transport.sent[0].endswith(event_id([5]))


async def test_event_id_covers_every_choice() -> None:
    answer = answer_of(2)
    transport = await begun(answer)
    first, second = answer.choices
    first.tokens([5, 6], "ab", 2, crc_of([5, 6]), "")
    second.tokens([7], "c", 1, crc_of([7]), "")
    assert transport.sent[0].endswith(event_id([5, 6], [])) and transport.sent[1].endswith(event_id([5, 6], [7]))


async def test_slow_client_gets_merged_frames() -> None:
    answer = answer_of(2)
    transport = await begun(answer)
    follow = asyncio.create_task(answer.follow())
    first, second = answer.choices
    transport.waiting = HIGH_WATER
    for n in range(1, 101):
        first.tokens([n], "x", n, crc_of(range(1, n + 1)), "moved" if n == 50 else "")
    second.tokens([7], "c", 1, crc_of([7]), "")
    assert transport.sent == []
    transport.waiting = 0
    await asyncio.sleep(0)
    await asyncio.sleep(0)
    (sent,) = transport.sent
    assert sent.count(b"data: ") == 2 and b": moved\n" in sent and sent.endswith(event_id(list(range(1, 101)), [7]))
    second.tokens([8], "d", 2, crc_of([7, 8]), "")
    assert len(transport.sent) == 2, "and then directly again"
    follow.cancel()


async def test_event_ids_rise_when_a_choice_ends_early() -> None:
    answer = answer_of(2)
    transport = await begun(answer)
    transport.waiting = HIGH_WATER
    first, second = answer.choices
    second.tokens([7], "c", 1, crc_of([7]), "")
    first.tokens([5], "a", 1, crc_of([5]), "")
    second.finish("stop", None, "")
    first.finish("stop", None, "")
    await asyncio.wait_for(answer.follow(), 15)
    event_ids = re.findall(rb"id: .*\n\n", b"".join(transport.sent))
    assert event_ids == [event_id([5], []), event_id([5], [7])], (
        "a client that is cut between them comes back to where it was"
    )


async def test_the_response_ends_when_every_stream_has() -> None:
    answer = answer_of(2)
    transport = await begun(answer)
    first, second = answer.choices
    first.tokens([5], "a", 1, crc_of([5]), "")
    first.finish("stop", None, "")
    assert not answer.done.is_set()
    second.finish("length", None, "")
    await asyncio.wait_for(answer.follow(), 20)
    whole = b"".join(transport.sent)
    assert whole.count(b"[DONE]") == 1 and whole.endswith(b"data: [DONE]\n\n")
    assert b'"completion_tokens":1,"total_tokens":5' in whole, "two prompts of two tokens, one token"


async def test_first_error_ends_the_response() -> None:
    answer = answer_of(2)
    transport = await begun(answer)
    first, second = answer.choices
    first.fail(ErrorType.NOT_RECOVERABLE, "gone")
    second.tokens([7], "c", 1, 0, "")
    second.fail(ErrorType.CANCELLED, "later")
    second.finish("stop", None, "")
    await asyncio.wait_for(answer.follow(), 20)
    (frame,) = transport.sent
    assert b"not_recoverable" in frame and b"[DONE]" not in frame
    assert answer.error == (ErrorType.NOT_RECOVERABLE, "gone")


@pytest.mark.parametrize("fails", ["tokens", "finish"])
@pytest.mark.parametrize("slow", [False, True])
async def test_encoding_error_fails_only_its_response(
    fails: str, slow: bool, capsys: pytest.CaptureFixture[str]
) -> None:
    stream = stream_of()
    healthy = Reader("completion")
    answer = answer_of(2)
    transport = await begun(answer)
    transport.waiting = HIGH_WATER * slow
    other, choice = answer.choices
    other.tokens([7], "c", 1, crc_of([7]), "")
    setattr(choice.choice_encoder, fails, lambda *_: 1 // 0)
    stream.subscribe(choice)
    stream.subscribe(healthy.part)
    feed_tokens(stream, [65])
    feed_tokens(stream, [66])
    stream.feed(ev.AttemptFinished(Epoch(1, 1), "a-1", "length", 2))
    healthy.read()
    assert healthy.ids == [65, 66] and healthy.end == "length" and stream.error is None
    await asyncio.wait_for(answer.follow(), 20)
    sent = b"".join(transport.sent)
    assert answer.error and answer.error[0] is ErrorType.INTERNAL
    assert b'"token_ids":[7]' in sent and sent.count(b'"type":"internal"') == 1 and b"[DONE]" not in sent
    assert b'"type":"internal"' in sent.splitlines()[-2], "nothing follows it"
    assert (log := capsys.readouterr().out).count("answer.failed") == 1 and "ZeroDivisionError" in log


async def test_parse_failure_ends_the_response() -> None:
    async def read() -> None:
        raise KeyError("x")

    answer = answer_of(1)
    answer.wait_for(read(), lambda: None)
    await asyncio.wait_for(answer.done.wait(), 20)
    assert answer.error and answer.error[0] is ErrorType.INTERNAL


async def test_an_error_before_the_headers_is_no_frame() -> None:
    answer = answer_of(1)
    answer.choices[0].fail(ErrorType.OVERLOADED, "full")
    assert answer.done.is_set() and answer.error == (ErrorType.OVERLOADED, "full")


async def test_http_1_0_streams_without_chunks() -> None:
    async def show(request: web.Request) -> web.StreamResponse:
        answer = answer_of(1)
        answer.choices[0].tokens([5], "hello", 1, crc_of([5]), "")
        answer.choices[0].finish("stop", None, "")
        call = SimpleNamespace(id="r1")
        return await Responder(context(), None, Poller(), None, 15.0)._stream_response(
            request, cast("ClientRequest", call), answer, {}
        )

    app = web.Application()
    app.router.add_get("/", show)
    async with TestServer(app) as server:
        reader, writer = await asyncio.open_connection(server.host, server.port)
        writer.write(b"GET / HTTP/1.0\r\nconnection: keep-alive\r\n\r\n")
        head, _, body = (await asyncio.wait_for(reader.read(), 20)).partition(b"\r\n\r\n")
        writer.close()
        await writer.wait_closed()
    assert b" 200 " in head and b"chunked" not in head.lower()
    assert body.startswith((b"data: ", b"id: ")) and b"hello" in body and body.endswith(b"data: [DONE]\n\n")


async def test_keep_alive_is_sent_only_when_idle() -> None:
    answer = answer_of(1, keep_alive=1.5)
    transport = await begun(answer)
    follow = asyncio.create_task(answer.follow())
    for n in range(1, 50):
        answer.choices[0].tokens([n], "x", n, 0, "")
        await asyncio.sleep(0.02)
    assert b'"text":""' not in b"".join(transport.sent)
    await until(lambda: b'"text":""' in b"".join(transport.sent), 20, "a sign of life")
    follow.cancel()


async def test_usage_counts_each_prompt_once() -> None:
    answer = answer_of(4, stream=False, per_prompt=2, keep=2)
    for choice in answer.choices:
        choice.tokens([5], "a", 1, 0, "")
        choice.finish("length", None, "")
    usage = answer.usage()
    assert (usage.prompt_tokens, usage.completion_tokens) == (4, 4)
    assert [c["index"] for c in answer.body()["choices"]] == [0, 1, 2, 3]


@pytest.mark.parametrize(("values", "best"), [([-3.0, -1.0, -2.0], [1, 2]), ([-1.0, -1.0, -9.0], [0, 1])])
async def test_best_of_ranks_choices(values: list[float], best: list[int]) -> None:
    logprobs = [Logprobs() for _ in values]
    for choice_logprobs, value in zip(logprobs, values, strict=True):
        choice_logprobs.on_meta({"output_token_logprobs": [[value, 5, None]]}, 0, [5])
        choice_logprobs.commit(0, 1)
    request_batch = RequestBatch([], stream=False, per_prompt=3, keep=2)
    request_batch.answers = [j.request for j in jobs(3)]
    answer = ResponseWriter(CompletionResponseEncoder(request_batch, 1, None, "r1"), request_batch)  # type: ignore[arg-type]
    for number, job in enumerate(jobs(3, logprobs)):
        choice = answer.join("r1", job)
        choice.tokens([5], f"t{number}", 1, 0, "")
        choice.finish("length", None, "")
    choices = answer.body()["choices"]
    assert [(c["index"], c["text"]) for c in choices] == [(0, f"t{best[0]}"), (1, f"t{best[1]}")]
    assert answer.usage().completion_tokens == 3
