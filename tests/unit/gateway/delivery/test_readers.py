"""A client that resumes at any position gets the same output as over an unbroken connection."""

import asyncio
import json
from collections import defaultdict
from functools import partial
from types import SimpleNamespace

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from infctl.domain.ids import Epoch
from infctl.domain.model import Contract, Limits
from infctl.domain.request import events as ev
from infctl.domain.request import machine
from infctl.domain.request.replay import Sampling
from infctl.store.keys import Keys
from infctl_daemon.gateway.delivery.event_id import EventId, fits, read_event_id
from infctl_daemon.gateway.delivery.response_writer import ResponseWriter
from infctl_daemon.gateway.errors import ClientError
from infctl_daemon.gateway.protocols.chat.response import ChatResponseEncoder
from infctl_daemon.gateway.protocols.completions.response import CompletionResponseEncoder
from infctl_daemon.gateway.protocols.generate.response import GenerateResponseEncoder
from infctl_daemon.gateway.request.context import RequestContext
from infctl_daemon.gateway.request.generation import GenerationJob, GenerationRequest, RequestBatch
from infctl_daemon.gateway.streams.registry import StreamRegistry
from infctl_daemon.gateway.streams.stream import Stream
from infctl_daemon.gateway.tokenizer.checksum import crc_of
from infctl_daemon.gateway.tokenizer.detokenizer import Detokenizer
from infctl_daemon.runtime.metrics import MetricStore
from tests.unit.gateway.tokenizer.test_detokenizer import TOKENIZER, ids_of

PROMPT = ids_of("say: ")
REQUEST = GenerationRequest(model="m", prompt=PROMPT, sampling={}, max_new=99)
BATCH = RequestBatch([REQUEST], stream=True, token_ids=True, include_usage=True)
FORMS = {
    "completion": partial(CompletionResponseEncoder, BATCH, 1, TOKENIZER, "r1"),
    "chat": partial(ChatResponseEncoder, BATCH, 1, TOKENIZER, "r1"),
    "generate": partial(GenerateResponseEncoder, BATCH, "rev"),
}


def context(**fields):
    """Return a gateway context whose clock does not move and that defers nothing."""
    defaults = {
        "name": "gw", "incarnation": 7, "keys": Keys(), "limits": Limits(), "recorder": SimpleNamespace(on=False),
        "counters": defaultdict(int), "metrics": MetricStore(), "now": lambda: 0.0, "call_soon": lambda work: work(),
        "stopping": False, "replaced_by": "", "spawn": asyncio.ensure_future, "valkey_url": "",
    }  # fmt: skip
    return SimpleNamespace(**defaults | fields)


class Recorded:
    """A dispatcher without workers, which notes the launches that it was told to abort on."""

    def __init__(self):
        self.aborted = []

    def abort(self, launch, rid, settled):
        self.aborted.append(launch)


def observe(stream, observer):
    stream._events.add(stream)
    stream._events.observers.append(observer)


def stream_of(stops=()) -> Stream:
    state = machine.Request("r1", 600.0, phase=machine.Phase.PREFILLING, epoch=Epoch(1, 1), launch="a-1")
    job = GenerationJob(REQUEST, PROMPT, Sampling(99), tuple(stops))
    detokenizer = Detokenizer(TOKENIZER, PROMPT, stops=stops)
    return Stream(
        context(),
        Recorded(),
        StreamRegistry(SimpleNamespace(silent=defaultdict(int))),
        state,
        job,
        detokenizer,
        (Contract.CONTINUABLE, ""),
        RequestContext(),
    )


def feed_tokens(stream: Stream, ids: list[int]) -> None:
    """As an attempt does: the first tokens by an event, the next ones the short way."""
    if not stream.grow(Epoch(1, 1), "a-1", len(stream.tokens), ids):
        stream.feed(ev.TokensArrived(Epoch(1, 1), "a-1", len(stream.tokens), len(ids)), ids)


class Reader:
    """A client: what it was sent, as one frame after the other."""

    def __init__(self, kind: str) -> None:
        self.answer = ResponseWriter(FORMS[kind](), BATCH)
        self.part = self.answer.join("r1", GenerationJob(REQUEST, PROMPT, Sampling(99), ()))
        self.ids: list[int] = []
        self.text = ""
        self.marks: list[str] = []
        self.roles = 0
        self.end = ""

    def read(self) -> None:
        self.answer._encode_pending()
        sent = b"".join(self.answer._queued_frames)
        self.answer._queued_frames = []
        for line in sent.decode().split("\n"):
            if line.startswith("id: "):
                self.marks.append(line[4:])
            elif line.startswith("data: {"):
                self._frame(json.loads(line[6:]))

    def _frame(self, frame) -> None:
        if "output_ids" in frame:
            self.ids = frame["output_ids"]
            self.text = frame["text"]
            self.end = str(frame["meta_info"]["finish_reason"] or "")
            return
        for choice in frame["choices"]:
            delta = choice.get("delta", choice)
            self.roles += "role" in delta
            self.ids += choice.get("token_ids", [])
            self.text += delta.get("text", delta.get("content", ""))
            self.end = choice["finish_reason"] or self.end


@settings(max_examples=150, deadline=None)
@given(
    kind=st.sampled_from(sorted(FORMS)),
    text=st.text(alphabet="ab S😀TOP", min_size=1, max_size=12),
    cut=st.integers(0, 60),
    back=st.integers(0, 60),
    whole=st.booleans(),
    stops=st.sampled_from([[], ["STOP"]]),
    slow=st.sets(st.integers(0, 60)),
)
def test_resume_at_any_position_is_exact(kind, text, cut, back, whole, stops, slow):
    ids = ids_of(text)
    back = min(max(cut, back), len(ids))
    cut = min(cut, len(ids))
    stream = stream_of(stops)
    unbroken = Reader(kind)
    first = Reader(kind)
    stream.subscribe(unbroken.part)
    stream.subscribe(first.part)
    for token in ids[:cut]:
        feed_tokens(stream, [token])
        first.read()
    stream.subscribers.remove(first.part)
    for number, token in enumerate(ids[cut:back]):
        feed_tokens(stream, [token])
        if number not in slow:
            unbroken.read()
            assert (unbroken.ids, unbroken.marks[-1]) == (stream.tokens, f"{len(stream.tokens)}-{stream.crc:08x}")
    if whole:
        feed_tokens(stream, ids[back:])
        stream.feed(ev.AttemptFinished(Epoch(1, 1), "a-1", "length", len(ids)))
    second = Reader(kind)
    stream.subscribe(second.part, cut)
    if not whole:
        second.read()
        feed_tokens(stream, ids[back:])
        stream.feed(ev.AttemptFinished(Epoch(1, 1), "a-1", "length", len(ids)))
    second.read()
    unbroken.read()
    joined = second.ids if kind == "generate" else first.ids + second.ids
    joined_text = second.text if kind == "generate" else first.text + second.text
    assert joined == unbroken.ids == ids
    assert joined_text == unbroken.text
    assert second.end == unbroken.end and unbroken.end
    assert first.roles + second.roles <= 1 or not cut
    if second.marks:
        assert second.marks[-1] == f"{len(ids)}-{crc_of(ids):08x}"


@pytest.mark.parametrize("joins", [0, 5, 9])
@pytest.mark.parametrize("slow", [False, True])
def test_late_reader_gets_the_same_output(joins, slow):
    ids = ids_of("a 😀 for all of them")
    stream = stream_of()
    reader = Reader("generate")
    late = Reader("completion")
    stream.subscribe(reader.part)
    for number, token in enumerate(ids):
        feed_tokens(stream, [token])
        if not slow:
            reader.read()
            assert reader.ids == ids[: number + 1]
            assert reader.text == TOKENIZER.decode(reader.ids).rstrip("\ufffd")
        if number == joins:
            stream.subscribe(late.part)
    stream.feed(ev.AttemptFinished(Epoch(1, 1), "a-1", "length", len(ids)))
    reader.read()
    late.read()
    assert reader.ids == late.ids == ids and reader.text == late.text == stream.text == "a 😀 for all of them"


def test_large_batch_keeps_order_for_a_slow_client():
    many = ids_of("many ") * 60
    stream = stream_of()
    reader = Reader("generate")
    stream.subscribe(reader.part)
    for ids in ([65], [66], many, [67]):
        feed_tokens(stream, ids)
    reader.read()
    assert reader.ids == [65, 66, *many, 67] and reader.text == TOKENIZER.decode(reader.ids)


async def test_late_reader_gets_the_streams_error():
    stream = stream_of()
    feed_tokens(stream, [65])
    stream.feed(ev.CancelRequested("client"))
    late = Reader("completion")
    stream.subscribe(late.part, 1)
    assert late.answer.done.is_set() and late.answer.error == stream.error
    stream._close()


def test_event_id_needs_a_matching_digest():
    ids = [5, 6, 7]
    assert fits(EventId((2,), crc_of([5, 6])), [ids])
    assert not fits(EventId((2,), crc_of([5, 7])), [ids])
    assert not fits(EventId((4,), crc_of([5, 6, 7, 8])), [ids])
    assert not fits(EventId((2, 0), crc_of([5, 6])), [ids])


@pytest.mark.parametrize("text", ["7", "-1-00000000", "7-xyz", "7-0000000", "1..2-00000000", "7-00000000 ", "1." * 900])
def test_malformed_event_id_is_refused(text):
    with pytest.raises(ClientError):
        read_event_id(text)


def test_no_id_means_from_the_start():
    assert read_event_id("") is None and read_event_id("1.2-0000000a") == EventId((1, 2), 10)
