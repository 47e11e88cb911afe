"""However a request crashes engines and however often it is sent, it is refused after a few crashes."""

import hypothesis.strategies as st
from hypothesis import given

from infctl.domain.request.poison import (
    MARKS_FOR_REFUSAL,
    MAX_REFUSAL_SECONDS,
    UNMARKED,
    Suspect,
    add_crash,
    choose_refusal_seconds,
)


def count_crashes(runs):
    """Each run has the tokens that an engine generates before it crashes, and whether the client then starts again."""
    suspect = UNMARKED
    tokens = 0
    for crashes, (generated, starts_again) in enumerate(runs, start=1):
        tokens += generated
        suspect = add_crash(suspect, f"launch {crashes}", "group", generated=generated, tokens=tokens)
        if suspect.marks >= MARKS_FOR_REFUSAL:
            return crashes
        if starts_again:
            tokens = 0
            suspect = Suspect(suspect.launches, suspect.marks)
    return None


@given(st.lists(st.tuples(st.integers(0, 1), st.booleans()), min_size=2))
def test_crashes_in_the_prefill_end_after_two(runs):
    assert count_crashes(runs) == 2


@given(st.lists(st.tuples(st.integers(0, 500), st.booleans()), min_size=4))
def test_any_crashes_end_after_four(runs):
    assert count_crashes(runs) <= 4


@given(st.integers(2, 5000), st.integers(8, 5000))
def test_steady_stream_is_not_suspected_after_two_crashes(first, second):
    suspect = add_crash(UNMARKED, "a", "group", generated=first, tokens=first)
    assert not suspect.marks
    assert not add_crash(suspect, "b", "group", generated=second, tokens=first + second).marks


@given(st.integers(2, 10_000), st.booleans())
def test_each_refusal_is_longer(marks, is_poison):
    seconds = choose_refusal_seconds(marks, is_poison=is_poison)
    assert seconds >= 600
    assert choose_refusal_seconds(marks + 1, is_poison=is_poison) == min(2 * seconds, MAX_REFUSAL_SECONDS)
