"""The plugin's frames are read in order, and a foreign, lost or repeated one is never delivered."""

import json

import pytest

from infctl_daemon.gateway.upstream.frames import BadFrame, IncrementalReader
from tests.unit.gateway.engine_frames import chunk


def frame(at, ids, **fields):
    return json.dumps({"rid": "r1", "at": at, "ids": ids, "deltas": [[]] * len(ids), **fields}).encode()


def chunks(*frames):
    return b"".join(chunk(b"data: %b\n\n" % body) for body in frames)


@pytest.fixture
def reader():
    return IncrementalReader(100, "r1", parsed=True)


def test_both_ways_of_reading_share_the_position(reader):
    deltas = [None, (("text", "a"),)]
    assert reader.read_steady(chunks(frame(0, [5]), frame(1, [6, 7], deltas=deltas))) == ([5, 6, 7], [(), *deltas])
    later = reader.read(frame(3, [8, 9], deltas=deltas))
    assert (later.start, later.ids, later.deltas) == (3, [8, 9], deltas)


@pytest.mark.parametrize(
    ("bad_frame", "message"),
    [
        (frame(1, [6], rid="r2"), "another request"),
        (frame(0, [], rid="r2", error={}), "another request"),
        (frame(2, [7]), "at token 2, not at 1"),
        (frame(0, [5]), "at token 0, not at 1"),
        (frame(1, [100]), "outside the vocabulary"),
        (frame(1, [6], deltas=None), "deltas do not match"),
        (frame(1, [6], deltas=[None]), "deltas do not match"),
        (frame(1, [6], deltas=[[], []]), "deltas do not match"),
        (frame(1, [6], deltas=[[["poem", "a"]]]), "poem"),
    ],
)
def test_bad_frame_is_refused(reader, bad_frame, message):
    assert reader.read_steady(chunks(frame(0, [5]), bad_frame)) is None
    reader.read(frame(0, [5]))
    with pytest.raises(BadFrame, match=message):
        reader.read(bad_frame)
    assert reader.count == 1


@pytest.mark.parametrize(
    "data", [chunks(frame(0, [5], meta={})), chunks(frame(0, [5]))[:-1], b"1" + chunks(frame(0, [5]))]
)
def test_meta_and_partial_chunks_are_not_steady(reader, data):
    assert reader.read_steady(data) is None
    assert reader.count == 0


def test_error_frame_needs_no_position(reader):
    reader.read(frame(0, [5]))
    assert reader.read(frame(0, [], error={"message": "no"})).error == {"message": "no"}


def test_logprob_lists_accumulate(reader):
    prompt = {"input_token_logprobs": [[None, 1]]}
    reader.read(frame(0, [5], meta={"output_token_logprobs": [[-1, 5]], **prompt}))
    reader.read(frame(1, [6], meta={"output_token_logprobs": [[-2, 6]]}))
    assert reader.last_meta == {"output_token_logprobs": [[-1, 5], [-2, 6]], **prompt}
