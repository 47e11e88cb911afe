"""A client that resumes at any position gets the same output as over an unbroken connection."""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from infctl.domain.ids import Epoch
from infctl.domain.request import events as ev
from infctl_daemon.gateway.delivery.event_id import EventId, fits, read_event_id
from infctl_daemon.gateway.errors import ClientError
from infctl_daemon.gateway.tokenizer.checksum import crc_of
from tests.unit.gateway.byte_tokenizers import TOKENIZER, ids_of
from tests.unit.gateway.fake_streams import FORMS, Reader, feed_tokens, stream_of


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
