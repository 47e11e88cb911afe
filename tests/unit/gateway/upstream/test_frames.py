"""SGLang's cumulative frames give their new ids, and malformed ones are rejected."""

import json

import pytest
from hypothesis import given
from hypothesis import strategies as st

from infctl_daemon.gateway.upstream.frames import BadFrame, CumulativeReader

VOCAB = 200_001


def frame(ids, text="t", finish=None, **meta):
    body = {
        "text": text,
        "output_ids": ids,
        "meta_info": {"id": "r", "finish_reason": finish, "prompt_tokens": 3, "completion_tokens": len(ids), **meta},
    }
    return json.dumps(body, separators=(",", ":")).encode()


def test_each_frame_gives_only_its_new_ids():
    reader = CumulativeReader(VOCAB)
    assert reader.read(frame([])).ids == []
    first = reader.read(frame([7]))
    assert (first.start, first.ids) == (0, [7])
    later = reader.read(frame([7, 8, 900]))
    assert (later.start, later.ids) == (1, [8, 900])
    assert reader.count == 3


def test_a_text_that_becomes_shorter_costs_no_ids():
    reader = CumulativeReader(VOCAB)
    texts = ["", "a" * 500, "a" * 490, "a", "a" * 600, "b" * 600]
    for count, text in enumerate(texts, 1):
        assert reader.read(frame(list(range(count)), text=text)).ids == [count - 1]


def test_a_repeated_frame_gives_nothing():
    reader = CumulativeReader(VOCAB)
    reader.read(frame([1, 2]))
    again = reader.read(frame([1, 2]))
    assert (again.start, again.ids) == (2, [])


@pytest.mark.parametrize("other", [[123, 4], [13, 4]])
def test_frames_of_another_request_are_refused(other):
    reader = CumulativeReader(VOCAB)
    reader.read(frame([12]))
    with pytest.raises(BadFrame, match="ids changed"):
        reader.read(frame(other))


def test_any_changed_id_is_refused():
    reader = CumulativeReader(VOCAB)
    ids = list(range(100, 500))
    for count in range(1, len(ids)):
        assert reader.read(frame(ids[:count])).ids == [ids[count - 1]]
    for changed in ([99, *ids], [999, *ids[1:]], ids[1:], [*ids[:-3], 99, *ids[-2:]], [*ids[:-30], 999, *ids[-29:]]):
        with pytest.raises(BadFrame, match="ids changed"):
            reader.read(frame(changed))


@pytest.mark.parametrize("keep_meta", [False, True])
@pytest.mark.parametrize("wrong", [VOCAB, 2**40, -1])
def test_id_outside_the_vocabulary_is_refused(wrong, keep_meta):
    reader = CumulativeReader(VOCAB, keep_meta=keep_meta)
    reader.read(frame([7]))
    with pytest.raises(BadFrame, match="outside the vocabulary"):
        reader.read(frame([7, wrong]))


@pytest.mark.parametrize("finish", [None, {"type": "length", "length": 1}])
def test_frame_with_fewer_ids_is_refused(finish):
    reader = CumulativeReader(VOCAB)
    reader.read(frame([1, 2, 3]))
    with pytest.raises(BadFrame, match="1 ids after 3"):
        reader.read(frame([1], finish=finish))


def test_text_cannot_forge_the_id_list():
    reader = CumulativeReader(VOCAB)
    forged = '"output_ids":[9,9],"meta_info":{"finish_reason":{"type":"stop"}}'
    parsed = reader.read(frame([5], text=forged))
    assert parsed.ids == [5] and parsed.meta.finish_reason is None


def test_abort_frame_may_lack_ids():
    reader = CumulativeReader(VOCAB)
    reader.read(frame([1, 2, 3]))
    body = b'{"text":"","meta_info":{"id":"r","finish_reason":{"type":"abort","message":"x","status_code":503}}}'
    parsed = reader.read(body)
    assert parsed.ids == [] and parsed.start == 3 and parsed.meta.finish_reason["status_code"] == 503


def test_keys_after_meta_info_are_accepted():
    reader = CumulativeReader(VOCAB)
    body = frame([4, 5])[:-1] + b',"index":0}'
    assert reader.read(body).ids == [4, 5]


def test_error_frame_is_read():
    assert CumulativeReader(VOCAB).read(b'{"error":{"message":"no","code":400}}').error == {
        "message": "no",
        "code": 400,
    }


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
def test_malformed_frame_is_refused(bad):
    with pytest.raises(BadFrame):
        CumulativeReader(VOCAB).read(bad)


@given(st.lists(st.lists(st.integers(0, 200_000), max_size=4), max_size=12), st.text(max_size=30), st.booleans())
def test_keep_meta_changes_no_ids(steps, text, spaced):
    plain = CumulativeReader(VOCAB)
    with_meta = CumulativeReader(VOCAB, keep_meta=True)
    ids: list[int] = []
    taken: list[int] = []
    for new_ids in steps:
        ids += new_ids
        body = frame(ids, text=text)
        if spaced:
            body = json.dumps(json.loads(body)).encode()
        plain_frame = plain.read(body)
        meta_frame = with_meta.read(body)
        assert (plain_frame.start, plain_frame.ids) == (meta_frame.start, meta_frame.ids)
        assert plain_frame.start == len(taken)
        taken += plain_frame.ids
    assert taken == ids


def test_a_frame_with_another_requests_id_is_refused():
    reader = CumulativeReader(VOCAB)
    reader.read(frame([7]))
    with pytest.raises(BadFrame, match="another request"):
        reader.read(frame([7, 8], id="other"))
