"""Benchmark verdicts and their confidence intervals."""

import pytest

from bench import targets
from bench.gateway import overhead
from bench.harness.verdict import interval, judge, lines


@pytest.mark.parametrize(("count", "ranks"), [(1, None), (4, None), (5, (1, 5)), (15, (4, 12)), (30, (11, 20))])
def test_the_interval_is_that_of_the_sign_test(count, ranks):
    assert interval(range(count, 0, -1)) == ranks


@pytest.mark.parametrize(
    ("turns", "expected"),
    [
        ([0.9] * 5, "met"),
        ([0.9] * 4 + [1.1], "met, within the noise"),
        ([1.4] * 4 + [0.5], "missed, within the noise"),
        ([1.4], "missed"),
    ],
)
def test_median_decides_and_noise_is_noted(turns, expected):
    _, line, absent = lines({"verdicts": [judge("CPU", turns, 1.0)], "versions": {"smg": "absent: why"}})
    assert line.endswith(f"  {expected}") and absent == "smg: absent: why"


def test_routers_are_compared_within_a_round():
    def turns(*figures):
        return [{"cpu_us": {"proxy": figure}, "ttft_p50_ms": figure} for figure in figures]

    rounds_by_name = {"infctl": turns(10, 20, 30), "sglang_router": turns(20, 5, 60), "direct": turns(7, 19, 20)}
    assert [(verdict["figure"], verdict["verdict"]) for verdict in overhead.verdicts(rounds_by_name, 100)] == [
        (0.5, "met"),
        (3, "missed"),
    ]


def test_unresumed_stream_misses_target():
    (verdict,) = targets.judge_recovery({"freeze.20.infctl": {"never": 1, "cut": 0, "worst_ms": 2000}}, {})
    assert verdict["verdict"] == "missed"
