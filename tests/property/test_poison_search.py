"""However a request crashes engines and however often it is sent, it is refused after a few crashes."""

import hypothesis.strategies as st
from hypothesis import given

from infctl.domain.request.poison import MARKS_FOR_REFUSAL, MAX_REFUSAL_SECONDS, choose_refusal_seconds, count_marks


def count_crashes(are_starting):
    """Return after how many crashes it is refused. Each finds it starting or decoding."""
    marks = 0
    for crashes, is_starting in enumerate(are_starting, start=1):
        marks = count_marks(marks, crashes, is_starting=is_starting)
        if marks >= MARKS_FOR_REFUSAL:
            return crashes
    return None


def test_crashes_in_the_prefill_end_after_two():
    assert count_crashes([True] * 5) == 2


@given(st.lists(st.booleans(), min_size=4))
def test_any_crashes_end_after_four(are_starting):
    assert count_crashes(are_starting) <= 4


@given(st.integers(0, 1), st.integers(1, 2))
def test_decoding_stream_is_no_suspect_in_its_first_two_crashes(marks, crashes):
    assert not count_marks(marks, crashes, is_starting=False)


@given(st.integers(2, 10_000), st.booleans())
def test_each_refusal_is_longer(marks, is_poison):
    seconds = choose_refusal_seconds(marks, is_poison=is_poison)
    assert seconds >= 600
    assert choose_refusal_seconds(marks + 1, is_poison=is_poison) == min(2 * seconds, MAX_REFUSAL_SECONDS)
