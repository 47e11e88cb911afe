"""Benchmark verdicts and their confidence intervals."""

import pytest

from bench import targets
from bench.gateway import overhead as gateway
from bench.harness.verdict import interval, judge, lines


@pytest.mark.parametrize(("count", "ranks"), [(1, None), (4, None), (5, (1, 5)), (15, (4, 12)), (30, (11, 20))])
def test_the_interval_is_that_of_the_sign_test(count, ranks):
    assert interval(range(count, 0, -1)) == ranks


@pytest.mark.parametrize(
    ("turns", "said"),
    [
        ([0.9] * 5, "met"),
        ([0.9] * 4 + [1.1], "met, within the noise"),
        ([1.4] * 4 + [0.5], "missed, within the noise"),
        ([1.4], "missed"),
    ],
)
def test_the_median_decides_and_doubt_is_told(turns, said):
    _, line, absent = lines({"verdicts": [judge("CPU", turns, 1.0)], "versions": {"smg": "absent: why"}})
    assert line.endswith(f"  {said}") and absent == "smg: absent: why"


def test_ours_is_held_against_theirs_of_the_same_turn():
    def turns(*figures):
        return [{"cpu_us": {"proxy": one}, "ttft_p50_ms": one} for one in figures]

    turned = {"infctl": turns(10, 20, 30), "sglang_router": turns(20, 5, 60), "direct": turns(7, 19, 20)}
    assert [(one["figure"], one["verdict"]) for one in gateway.verdicts(turned, 100)] == [(0.5, "met"), (3, "missed")]


def test_a_stream_that_never_went_on_is_a_miss():
    (found,) = targets.of_recovery({"freeze.20.infctl": {"never": 1, "cut": 0, "worst_ms": 2000}}, {})
    assert found["verdict"] == "missed"
