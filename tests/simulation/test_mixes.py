"""Without a fault, infctl does about as well as the control. `make bench ARGS=mixes` runs 30 mixes."""

import pytest

from tests.simulation.mixes import MIN_RATIO, compare, draw_mix

pytestmark = [pytest.mark.simulation, pytest.mark.timeout(2400)]


@pytest.mark.parametrize(
    "seed", [pytest.param(10, id="questions beside agents"), pytest.param(21, id="forks and bursts")]
)
def test_no_kind_of_client_waits_where_the_control_has_no_misses(tmp_path, seed):
    comparison = compare(draw_mix(seed), tmp_path)
    assert comparison.control.misses == 0
    assert comparison.ratio >= MIN_RATIO
    assert comparison.measure_ttft_over_limit(comparison.worst_kind) <= 1, comparison.worst_kind
    assert not comparison.infctl.errors


def test_more_gets_done_where_the_control_thrashes(tmp_path):
    comparison = compare(draw_mix(20), tmp_path)
    assert comparison.infctl.misses < comparison.control.misses
    assert comparison.ratio > 1
