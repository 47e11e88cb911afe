"""Circuit breakers: when a failing worker's circuit opens, and how a trial request closes it."""

import pytest

from infctl.domain.routing.health.circuit_breaker import (
    FAILURES_TO_OPEN,
    FIRST_OPEN_SECONDS,
    MAX_OPEN_SECONDS,
    SAME_FAILURE_SECONDS,
    TRIAL_SECONDS,
    CircuitBreaker,
    too_many,
)


def broken(times: int) -> CircuitBreaker:
    breaker = CircuitBreaker()
    for n in range(times):
        breaker = breaker.failed(100.0 + n)
    return breaker


def test_consecutive_failures_open_circuit() -> None:
    assert broken(FAILURES_TO_OPEN - 1).allows(102.0)
    opened = broken(FAILURES_TO_OPEN)
    assert not opened.allows(102.0 + FIRST_OPEN_SECONDS / 2) and opened.allows(102.0 + FIRST_OPEN_SECONDS)


def test_simultaneous_or_distant_failures_count_once() -> None:
    together = CircuitBreaker()
    for n in range(100):
        together = together.failed(5.0 + n * SAME_FAILURE_SECONDS / 200)
    assert together.failures == 1
    apart = CircuitBreaker()
    for n in range(20):
        apart = apart.failed(60.0 * n)
    assert apart.failures == 1 and apart.allows(20 * 60.0)


def test_one_trial_request_after_open_period() -> None:
    opened = broken(FAILURES_TO_OPEN)
    trial = opened.sent(110.0)
    assert not trial.allows(110.1) and trial.allows(110.0 + TRIAL_SECONDS)
    assert trial.after_first_token().allows(110.2)
    again = trial.failed(110.05)
    assert not again.allows(110.05 + 1.5 * FIRST_OPEN_SECONDS) and again.allows(110.05 + 2 * FIRST_OPEN_SECONDS)


def test_failures_within_an_open_period_do_not_lengthen_it() -> None:
    breaker = broken(FAILURES_TO_OPEN)
    for tenths in range(1, 9):
        now = 102.0 + tenths / 10
        breaker = breaker.sent(now).failed(now)
    assert not breaker.allows(102.9) and breaker.allows(102.0 + FIRST_OPEN_SECONDS)


def test_open_period_doubles_up_to_maximum() -> None:
    breaker = broken(FAILURES_TO_OPEN)
    now = 200.0
    periods = []
    for _ in range(8):
        breaker = breaker.sent(now).failed(now + 1.0)
        periods.append(breaker.closed_until - now - 1.0)
        now = breaker.closed_until
    assert periods == sorted(periods) and periods[-1] == MAX_OPEN_SECONDS


@pytest.mark.parametrize(("bad", "groups", "held"), [(1, 1, False), (3, 3, False), (1, 4, False), (2, 4, True)])
def test_half_of_four_or_more_at_once_are_too_many(bad: int, groups: int, held: bool) -> None:
    assert too_many(bad, groups) is held
