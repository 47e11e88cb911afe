"""A load limit needs several crashes, each at a load that no engine has sustained."""

import pytest

from infctl.domain.routing.load_limit import Crash, find_evidence


@pytest.mark.parametrize(
    ("loads", "is_limited"),
    [([8, 9, 8], True), ([8, 9], False), ([8, 3, 9, 2], False), ([6, 7, 6, 7], False), ([6, 7, 6, 7, 6], True)],
)
def test_evidence_for_a_limit(loads, is_limited):
    crashes = [Crash(f"a-{number}", number, load) for number, load in enumerate(loads)]
    assert bool(find_evidence(crashes, sustained=5, groups=3)) is is_limited
