"""Kills count as crashes that follow load only while no engine is killed at a low load."""

import pytest

from infctl.domain.routing.load_limit import Crash, find_evidence


@pytest.mark.parametrize(
    ("loads", "is_limited"),
    [([8, 9, 8], True), ([2, 16, 16, 16], True), ([8, 3, 9, 2, 8], False), ([9, 9, 1, 9], False)],
)
def test_kills_at_any_load_set_no_limit(loads, is_limited):
    crashes = [Crash(f"a-{number}", number, load, was_killed=True) for number, load in enumerate(loads)]
    assert bool(find_evidence(crashes, sustained=5, groups=3)) is is_limited
