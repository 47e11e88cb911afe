"""`CallTracker` tells complete calls from cut ones, however the deltas are chunked."""

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from infctl.domain.parsing.deltas import CallTracker, merge_deltas

CALL = ("call", "look")
DELTAS = st.one_of(
    st.just(CALL),
    st.tuples(st.sampled_from(["text", "reasoning"]), st.text("a \n", max_size=3)),
    st.tuples(st.just("arguments"), st.text('{}"\\1 <', max_size=5)),
)


def track(batches, *, single=False, is_cut=False):
    """Return what the client gets, and whether its last call is cut."""
    tracker = CallTracker(single=single)
    deltas = [delta for batch in batches for delta in tracker.take(batch)]
    deltas += tracker.finish(is_cut=is_cut)
    return merge_deltas(deltas), tracker.in_call


@given(st.lists(DELTAS, max_size=10), st.booleans(), st.booleans())
@example([CALL, ("arguments", "{}}")], False, False)
@example([CALL, ("arguments", "1 1")], False, False)
def test_chunking_changes_nothing(deltas, single, is_cut):
    by_letter = []
    for kind, text in deltas:
        pieces = [text] if kind == "call" else list(text)
        by_letter += [[(kind, piece)] for piece in pieces]
    assert track(by_letter, single=single, is_cut=is_cut) == track([deltas], single=single, is_cut=is_cut)


@pytest.mark.parametrize(("is_cut", "arguments"), [(False, "{}"), (True, "{")])
def test_call_without_arguments_is_complete_unless_cut(is_cut, arguments):
    assert track([[CALL]], is_cut=is_cut) == ([CALL, ("arguments", arguments)], is_cut)


@pytest.mark.parametrize("is_cut", [False, True])
@pytest.mark.parametrize("arguments", ["null", "print(1)", "{'a': 1}"])
def test_invalid_arguments_are_passed_on(arguments, is_cut):
    deltas = [CALL, ("arguments", arguments)]
    assert track([deltas], is_cut=is_cut) == (deltas, is_cut)


@pytest.mark.parametrize("arguments", ['{"a": "\n"}', '{"a": 1}, "b": 2}', '{"a": '])
def test_broken_call_is_noted_even_before_a_good_one(arguments):
    tracker = CallTracker(single=False)
    deltas = [CALL, ("arguments", arguments), CALL, ("arguments", "{}")]
    assert tracker.take(deltas) + tracker.finish(is_cut=False) == deltas
    assert tracker.has_broken_call


def test_every_call_without_arguments_gets_an_empty_object():
    assert track([[CALL, CALL]]) == ([CALL, ("arguments", "{}")] * 2, False)


def test_text_waits_for_the_end_of_a_call():
    deltas = [CALL, ("arguments", "{"), ("text", "Done."), ("arguments", "}")]
    assert track([deltas]) == ([CALL, ("arguments", "{}"), ("text", "Done.")], False)
    assert track([deltas[:3]], is_cut=True) == (deltas[:2], True)


def test_whitespace_is_dropped_only_next_to_a_call():
    space = ("text", "\n")
    call = [CALL, ("arguments", "{}")]
    assert track([[space, *call, space, *call, space]]) == (call * 2, False)
    assert track([[space]]) == ([space], False)
