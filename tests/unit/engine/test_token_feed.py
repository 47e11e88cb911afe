"""A replay leaves the plugin's parser where the original attempt had it."""

import pytest

from infctl_engine.protocol import MAX_JOINED_STEPS, checksum, steps_of
from infctl_engine.token_feed import MAX_SILENT_STEPS, MAX_SPLIT_FRAME, ParsedDifferently
from tests.unit.engine.byte_parser import LENGTH, feed_of, parse


def text_of(deltas):
    return "".join(text for entry in deltas for _, text in entry or ())


@pytest.mark.parametrize("joined", [False, True])
def test_replay_at_every_position(joined):
    ids = list('Let me 😀 think|It is 漢字, so@{"é": 1'.encode())
    original = parse(ids, LENGTH)
    for position in range(len(ids)):
        carried = original[:position]
        steps = steps_of(carried, joined=joined)
        feed = feed_of(ids[:position], steps=steps, checksum=checksum(carried), each_token=True)
        assert len(list(feed.replay())) == len(steps)
        assert list(feed.feed(ids[position:], LENGTH)) == original[position:]


@pytest.mark.parametrize("other_output", [b"ax", b"|ab"])
def test_checksum_mismatch_fails_the_replay(other_output):
    feed = feed_of(b"ab", steps=[1, 1], checksum=checksum(parse(other_output)))
    with pytest.raises(ParsedDifferently):
        list(feed.replay())


def test_only_the_middle_of_plain_runs_is_joined():
    assert steps_of(parse(b"think|so@{1234"), joined=True) == [1, 3, 1] + [1] * 9
    assert max(steps_of(parse(b"a" * 1000), joined=True)) == MAX_JOINED_STEPS


def test_large_frame_is_a_single_step():
    output = b"a" * (MAX_SPLIT_FRAME + 1)
    assert steps_of(parse(output, each_token=False)) == [len(output)]
    assert steps_of(parse(output[1:], each_token=False)) == [1] * MAX_SPLIT_FRAME
    assert steps_of(parse(output, each_token=True)) == [1] * len(output)


def test_split_character_comes_with_its_last_token():
    assert parse("漢".encode()) == [(), (), (("reasoning", "漢"),)]


def test_broken_character_is_not_held_forever():
    assert text_of(parse("漢".encode()[:2], LENGTH)) == "\ufffd"
    assert text_of(parse(b"\xff" * (MAX_SILENT_STEPS + 1))) == "\ufffd" * (MAX_SILENT_STEPS + 1)


@pytest.mark.parametrize("each_token", [False, True])
@pytest.mark.parametrize(
    ("ending", "finish", "closing"),
    [
        ("", LENGTH, ""),
        ("STOP", {"type": "stop", "matched": "STOP"}, ""),
        ("漢字 more", {"type": "stop", "matched": "漢字"}, ""),
        ("\1", {"type": "stop", "matched": 1}, ""),
        ("EOT", {"type": "stop", "matched": "EOT"}, "}"),
        ("\0", {"type": "stop", "matched": 0}, "}"),
    ],
)
def test_stop_is_trimmed_and_a_cut_call_stays_open(ending, finish, closing, each_token):
    output = ('@{"a": 12' + ending).encode()
    deltas = parse(output, finish, each_token=each_token)
    assert len(deltas) == len(output)
    assert text_of(deltas) == 'look{"a": 12' + closing


def test_finish_without_a_token_has_an_entry():
    feed = feed_of()
    list(feed.feed(list(b"@{"), None))
    assert list(feed.feed([], {"type": "stop"})) == [(("arguments", "}"),)]
