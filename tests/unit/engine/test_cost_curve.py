"""The cost of prefill by depth, from samples as an engine has them."""

import pytest

from infctl_engine.cost_curve import CostCurve


def sample(curve, depth, first=1e-5, doubling=30_000):
    curve.add(1000, depth, 1000 * first * (1 + depth / doubling))


def test_many_samples_at_one_depth_do_not_erase_the_others():
    curve = CostCurve()
    sample(curve, 500)
    for _ in range(1000):
        sample(curve, 120_000)
    assert (curve.seconds_per_token(0), curve.seconds_per_token(60_000)) == pytest.approx((1e-5, 3e-5))


def test_a_compile_in_the_first_sample_is_forgotten_and_never_makes_depth_cheap():
    curve = CostCurve()
    curve.add(1000, 500, 30.0)
    sample(curve, 60_000)
    assert curve.slope == 0
    for _ in range(20):
        sample(curve, 500)
    assert curve.seconds_per_token(120_000) == pytest.approx(5e-5, rel=0.02)


def test_one_depth_gives_only_a_guess_for_others():
    curve = CostCurve()
    assert (curve.seconds_per_token(0), curve.guess_slowdown(120_000)) == (0, 1)
    sample(curve, 120_000)
    assert (curve.slope, curve.guess_slowdown(0)) == (0, pytest.approx(0.2))
