"""A token bucket never grants more than its burst and rate allow, even if the clock jumps."""

import math

import hypothesis.strategies as st
import pytest
from hypothesis import given

from infctl.domain.routing.queues.token_bucket import TokenBucket

AMOUNTS = st.floats(0.0, 20.0)
TAKES = st.lists(st.tuples(st.floats(-1.0, 5.0), AMOUNTS), max_size=40)


@given(st.floats(0.0, 10.0), st.floats(0.5, 20.0), TAKES)
def test_never_more_than_burst_and_rate_allow(rate: float, burst: float, takes: list[tuple[float, float]]) -> None:
    bucket = TokenBucket.full(rate, burst, 100.0)
    now = 100.0
    newest = 100.0
    taken = 0.0
    for seconds, amount in takes:
        now += seconds
        newest = max(newest, now)
        bucket, wait = bucket.take(amount, now)
        taken += amount if wait == 0.0 else 0.0
        assert 0.0 <= bucket.held(now) <= burst
    assert taken <= burst + rate * (newest - 100.0) + 1e-6


@given(st.floats(0.1, 10.0), st.floats(0.5, 20.0), AMOUNTS, AMOUNTS)
def test_returned_wait_is_sufficient(rate: float, burst: float, first: float, then: float) -> None:
    bucket, _ = TokenBucket.full(rate, burst, 0.0).take(min(first, burst), 0.0)
    same, wait = bucket.take(then, 0.0)
    if math.isinf(wait):
        assert then > burst
    elif wait:
        assert same == bucket
        if wait > 1e-6:  # less is lost in rounding
            assert bucket.take(then, wait * 0.9)[1] > 0.0
        assert bucket.take(then, wait + 1e-6)[1] == 0.0


def test_give_stays_between_zero_and_burst() -> None:
    bucket = TokenBucket(rate=0.0, burst=10.0, level=1.0, at=0.0)
    assert bucket.give(0.5, 1.0).held(1.0) == pytest.approx(1.5)
    assert bucket.give(50.0, 1.0).held(1.0) == 10.0
    assert bucket.give(-5.0, 1.0).held(1.0) == 0.0
