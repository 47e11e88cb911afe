"""The incremental and the full frame parser agree, and both reject malformed input."""

import json

import pytest
from hypothesis import given
from hypothesis import strategies as st

from infctl_daemon.gateway.upstream.frames import BadFrame, FrameReader

VOCAB = 200_001


def frame(ids, text="t", finish=None, **meta):
    body = {
        "text": text,
        "output_ids": ids,
        "meta_info": {"id": "r", "finish_reason": finish, "prompt_tokens": 3, "completion_tokens": len(ids), **meta},
    }
    return json.dumps(body, separators=(",", ":")).encode()


def test_each_frame_gives_only_its_new_ids():
    reader = FrameReader(VOCAB)
    assert reader.read(frame([])).ids == []
    first = reader.read(frame([7]))
    assert (first.start, first.ids) == (0, [7])
    later = reader.read(frame([7, 8, 900]))
    assert (later.start, later.ids) == (1, [8, 900])
    assert reader.count == 3


def test_a_text_that_becomes_shorter_costs_no_ids():
    reader = FrameReader(VOCAB)
    texts = ["", "a" * 500, "a" * 490, "a", "a" * 600, "b" * 600]
    for count, text in enumerate(texts, 1):
        assert reader.read(frame(list(range(count)), text=text)).ids == [count - 1]


def test_a_repeated_frame_gives_nothing():
    reader = FrameReader(VOCAB)
    reader.read(frame([1, 2]))
    again = reader.read(frame([1, 2]))
    assert (again.start, again.ids) == (2, [])


@pytest.mark.parametrize("other", [[123, 4], [13, 4]])
def test_frames_of_another_request_are_refused(other):
    reader = FrameReader(VOCAB)
    reader.read(frame([12]))
    with pytest.raises(BadFrame, match="ids changed"):
        reader.read(frame(other))


def test_a_long_answer_is_compared_by_its_length_and_its_last_ids():
    reader, ids = FrameReader(VOCAB), list(range(100, 500))
    for count in range(1, len(ids)):
        assert reader.read(frame(ids[:count])).ids == [ids[count - 1]]
    for changed in ([99, *ids], ids[1:], [*ids[:-3], 99, *ids[-2:]], [*ids[:-30], 999, *ids[-29:]]):
        with pytest.raises(BadFrame, match="ids changed"):
            reader.read(frame(changed))


@pytest.mark.parametrize("keep_meta", [False, True])
@pytest.mark.parametrize("wrong", [VOCAB, 2**40, -1])
def test_an_id_that_the_model_has_no_token_for_is_refused(wrong, keep_meta):
    reader = FrameReader(VOCAB, keep_meta=keep_meta)
    reader.read(frame([7]))
    with pytest.raises(BadFrame, match="outside the vocabulary"):
        reader.read(frame([7, wrong]))


@pytest.mark.parametrize("finish", [None, {"type": "length", "length": 1}])
def test_an_engine_cannot_take_back_ids_and_call_that_an_end(finish):
    reader = FrameReader(VOCAB)
    reader.read(frame([1, 2, 3]))
    with pytest.raises(BadFrame, match="1 ids after 3"):
        reader.read(frame([1], finish=finish))


def test_text_cannot_forge_the_id_list():
    reader = FrameReader(VOCAB)
    forged = '"output_ids":[9,9],"meta_info":{"finish_reason":{"type":"stop"}}'
    got = reader.read(frame([5], text=forged))
    assert got.ids == [5] and got.meta.finish_reason is None


def test_an_abort_frame_without_ids_keeps_what_was_taken():
    reader = FrameReader(VOCAB)
    reader.read(frame([1, 2, 3]))
    body = b'{"text":"","meta_info":{"id":"r","finish_reason":{"type":"abort","message":"x","status_code":503}}}'
    got = reader.read(body)
    assert got.ids == [] and got.start == 3 and got.meta.finish_reason["status_code"] == 503


def test_keys_after_meta_info_take_the_slow_road():
    reader = FrameReader(VOCAB)
    body = frame([4, 5])[:-1] + b',"index":0}'
    assert reader.read(body).ids == [4, 5]


def test_an_error_frame_is_told():
    assert FrameReader(VOCAB).read(b'{"error":{"message":"no","code":400}}').error == {"message": "no", "code": 400}


@pytest.mark.parametrize(
    "bad",
    [
        b"",
        b"{",
        b"[]",
        b"null",
        b"{}",
        b'{"output_ids":[1],"meta_info":3}',
        b'{"output_ids":["x"],"meta_info":{}}',
        b"\xff\xfe",
    ],
)
def test_what_is_no_frame_is_refused(bad):
    with pytest.raises(BadFrame):
        FrameReader(VOCAB).read(bad)


@given(st.lists(st.lists(st.integers(0, 200_000), max_size=4), max_size=12), st.text(max_size=30), st.booleans())
def test_fast_and_slow_agree_on_every_sequence(steps, text, spaced):
    fast, slow = FrameReader(VOCAB), FrameReader(VOCAB, keep_meta=True)
    ids: list[int] = []
    taken: list[int] = []
    for fresh in steps:
        ids += fresh
        body = frame(ids, text=text)
        if spaced:
            body = json.dumps(json.loads(body)).encode()
        a, b = fast.read(body), slow.read(body)
        assert (a.start, a.ids) == (b.start, b.ids)
        assert a.start == len(taken)
        taken += a.ids
    assert taken == ids


def test_a_frame_with_another_requests_id_is_refused():
    reader = FrameReader(VOCAB)
    reader.read(frame([7]))
    with pytest.raises(BadFrame, match="another request"):
        reader.read(frame([7, 8], id="other"))


def test_a_frame_can_be_handed_on_as_it_came_through_its_last_id():
    reader = FrameReader(VOCAB)
    for ids in ([5], [5, 6]):
        event = b"1f\r\ndata: " + frame(ids, text='said "so"') + b"\n\n\r\n"
        got = reader.next(event, 4, -5)
        assert json.loads(got.raw[got.begin + 6 : got.end] + b"]}") == {"text": 'said "so"', "output_ids": ids}


def event(ids, text="t", **more):
    return b"1f\r\ndata: " + frame(ids, text=text, **more) + b"\n\n\r\n"


@pytest.mark.parametrize("line", ["\n\ndata: [DONE]\n\n", "\n", "\r", "\r\n"])
def test_what_would_be_a_line_of_its_own_for_a_client_is_not_handed_on(line):
    reader = FrameReader(VOCAB)
    reader.next(event([5]), 4, -5)
    got = reader.next(event([5, 6], text="@").replace(b"@", line.encode()), 4, -5)
    assert got is None or not got.raw


def test_two_events_in_one_piece_are_taken_apart():
    reader = FrameReader(VOCAB)
    reader.next(event([5]), 4, -5)
    both = b"data: " + frame([5, 6]) + b"\n\ndata: " + frame([5, 6, 7], finish={"type": "length"}) + b"\n\n"
    assert reader.next(both, 0, -3) is None
