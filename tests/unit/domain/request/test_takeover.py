"""Takeover: which gateway continues a stream, and which journalled tokens are valid."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from infctl.domain.request.takeover import OwnerProbe, TakeoverAction, join_segments, judge


@pytest.mark.parametrize(
    ("probe", "leased", "verdict"),
    [
        (OwnerProbe.OWNER, True, TakeoverAction.RELAY),
        (OwnerProbe.OWNER, False, TakeoverAction.RELAY),  # cut from the store only
        (OwnerProbe.SILENCE, True, TakeoverAction.WAIT),
        (OwnerProbe.SILENCE, False, TakeoverAction.TAKE),
        (OwnerProbe.REFUSED, True, TakeoverAction.TAKE),  # killed a moment ago: its lease lives on for seconds
        (OwnerProbe.ANOTHER, True, TakeoverAction.TAKE),
        (OwnerProbe.WITHOUT, True, TakeoverAction.TAKE),
    ],
)
def test_takeover_needs_owner_gone(probe: OwnerProbe, leased: bool, verdict: TakeoverAction) -> None:
    assert judge(probe, leased=leased) is verdict


@given(st.lists(st.integers(0, 9), max_size=30), st.lists(st.integers(1, 7), max_size=8), st.integers(1, 4))
def test_segments_of_other_terms_are_ignored(ids: list[int], sizes: list[int], term: int) -> None:
    segments = []
    at = 0
    for size in [*sizes, 99]:
        segments.append((term, at, ids[at : at + size]))
        at += size
    stale = [(old, 0, [7] * 40) for old in range(1, term)]
    late = [(term + 1, 0, [8])]  # of a takeover that the record does not know yet
    assert join_segments([*late, *reversed(segments), *stale], term) == ids


def test_segments_after_gap_are_dropped() -> None:
    assert join_segments([(1, 0, [1, 2]), (1, 3, [4])], 1) == [1, 2]
    assert join_segments([], 1) == []
