"""For any history of exits, restart delays are bounded, crash loops stop, and planned stops do not count."""

from hypothesis import given
from hypothesis import strategies as st

from infctl.domain.causes import Cause, Recovery, traits
from infctl.domain.group.restart import Again, Failures, GiveUp, RestartPolicy, chance, verdict

CAUSES = st.sampled_from(Cause)
ENDS = st.lists(st.tuples(st.floats(0.1, 400.0), CAUSES, st.floats(0.0, 400.0)), max_size=30)
POLICIES = st.builds(
    RestartPolicy,
    first_delay=st.floats(0.0, 5.0),
    max_delay=st.floats(5.0, 120.0),
    attempts=st.integers(0, 6),
    interval=st.floats(1.0, 1000.0),
    change_attempts=st.integers(0, 4),
    jitter=st.floats(0.0, 1.0),
    good_life=st.floats(1.0, 1000.0),
)


def record_exits(policy: RestartPolicy, ends: list[tuple[float, Cause, float]]) -> tuple[Failures, float]:
    failures = Failures()
    now = 0.0
    for gap, cause, served in ends:
        now += gap
        failures = failures.with_end(policy, cause, now, min(served, gap))
    return failures, now


@given(POLICIES, ENDS)
def test_only_recent_unplanned_exits_count(policy: RestartPolicy, ends: list[tuple[float, Cause, float]]) -> None:
    failures, now = record_exits(policy, ends)
    assert set(failures.vain) <= set(failures.at)
    assert list(failures.at) == sorted(failures.at)
    ordered = [c for _, c, _ in ends if traits(c).recovery is Recovery.NONE]
    assert len(failures.at) <= len(ends) - len(ordered)
    # an end that was ordered adds none, and what it leaves is recent
    after = failures.with_end(policy, Cause.OPERATOR, now + policy.interval + 1.0, 0.0)
    assert after == Failures()


@given(POLICIES, ENDS, CAUSES)
def test_long_healthy_run_clears_failures(
    policy: RestartPolicy, ends: list[tuple[float, Cause, float]], cause: Cause
) -> None:
    failures, now = record_exits(policy, ends)
    after = failures.with_end(policy, cause, now + policy.good_life, policy.good_life)
    assert len(after.at) <= 1


@given(POLICIES, ENDS, st.text(max_size=12))
def test_verdict_respects_limits(policy: RestartPolicy, ends: list[tuple[float, Cause, float]], launch: str) -> None:
    failures, _ = record_exits(policy, ends)
    match verdict(policy, failures, launch):
        case Again(delay):
            assert 0.0 <= delay <= policy.max_delay
            assert len(failures.at) <= policy.attempts
            assert len(failures.vain) <= policy.change_attempts
        case GiveUp(why):
            assert len(failures.at) > policy.attempts or len(failures.vain) > policy.change_attempts
            assert why


@given(POLICIES, CAUSES)
def test_crash_loop_gives_up(policy: RestartPolicy, cause: Cause) -> None:
    failures = Failures()
    tries = 0
    while isinstance(verdict(policy, failures, "a-1", cause if tries else ""), Again) and tries < 10:
        tries += 1
        failures = failures.with_end(policy, cause, 1.0, 0.0)
    match traits(cause).recovery:
        case Recovery.NONE:
            assert tries == 10
        case _ if traits(cause).own_budget:
            assert tries == policy.own_attempts + 1
        case Recovery.NEVER:
            assert tries == 1
        case Recovery.CHANGE:
            assert tries == min(policy.attempts, policy.change_attempts) + 1
        case _:
            assert tries == policy.attempts + 1


@given(POLICIES, st.integers(0, 10_000), st.floats(0.0, 1.0, exclude_max=True))
def test_jitter_is_bounded(policy: RestartPolicy, failures: int, luck: float) -> None:
    plain = policy.delay(failures)
    assert plain <= policy.max_delay
    assert policy.delay(failures, luck) <= policy.max_delay
    assert abs(policy.delay(failures, luck) - plain) <= plain * policy.jitter / 2 + 1e-9


@given(st.text())
def test_chance_is_stable_and_below_one(name: str) -> None:
    assert 0.0 <= chance(name) < 1.0
    assert chance(name) == chance(name)
