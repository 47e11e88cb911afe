"""SLO error budgets: how gateways report fault impact, and how it is summed and presented."""

from __future__ import annotations

from datetime import UTC, datetime
from types import SimpleNamespace
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from infctl.domain.causes import Cause
from infctl.domain.operations.slo import (
    DEFAULTS,
    FaultImpact,
    Indicator,
    Objective,
    ObjectiveResult,
    measure,
    merged,
    step_of,
)
from infctl.store.fault_impact import damage_of, event_of
from infctl.store.slo_records import SloPolicy
from infctl.view.reports.slo import COLUMNS, objectives, spenders
from infctl_daemon.gateway.telemetry.fault_impact import MAX_FAULTS, QUIET, FaultImpactTracker

NOW = 1_800_000_000_000.0
HOUR = 3_600_000.0


def standing(damages: list[FaultImpact], objective: Objective) -> ObjectiveResult:
    (found,) = measure([objective], merged(damages), NOW)
    return found


def test_without_a_fault_nothing_is_spent() -> None:
    for one in measure(DEFAULTS, [], NOW):
        assert one.kept and one.burn == 0 and one.good is None


@pytest.mark.parametrize(
    ("aim", "limit", "total", "bad"),
    [
        (Indicator.SERVICE_RTO, 1.0, 2, 1),
        (Indicator.REQUEST_RTO, 5.0, 100, 2),
        (Indicator.TOKEN_RPO, None, 10_000, 50),
        (Indicator.GOODPUT, 5.0, 101, 3),
    ],
)
def test_each_objective_counts_its_own(aim: Indicator, limit: float | None, total: int, bad: int) -> None:
    kill = FaultImpact(
        "f1", NOW - HOUR, late=0.2, gaps={step_of(0.3): 98, step_of(6.0): 2}, ended=1, tokens=10_000, lost=50
    )
    idle = FaultImpact("f2", NOW - HOUR / 2, late=3.0, bound=4)
    found = standing([kill, idle], Objective(aim, 0.99, 86400.0, limit))
    assert (found.total, found.bad) == (total, bad)
    assert found.burn == pytest.approx(bad / total / 0.01)
    assert [one.damage.fault for one in found.spent] == ["f2" if aim is Indicator.SERVICE_RTO else "f1"]


def test_goodput_goes_by_the_time_that_requests_are_allowed() -> None:
    slow = FaultImpact("f1", NOW, gaps={step_of(3.0): 1})
    for limit, bad in ((5.0, 0), (2.0, 1)):
        aims = [Objective(Indicator.REQUEST_RTO, 0.9, 60.0, limit), Objective(Indicator.GOODPUT, 0.9, 60.0)]
        assert [one.bad for one in measure(aims, [slow], NOW)] == [bad, bad]


def test_a_window_forgets() -> None:
    old = FaultImpact("f1", NOW - 2 * HOUR, ended=1, tokens=9, lost=9)
    assert not standing([old], Objective(Indicator.TOKEN_RPO, 0.9, 7201.0)).kept
    assert standing([old], Objective(Indicator.TOKEN_RPO, 0.9, 7199.0)).total == 0


@given(st.floats(0, 600), st.floats(0, 600))
def test_a_gap_is_kept_within_a_fiftieth_and_in_its_order(a: float, b: float) -> None:
    low, high = sorted((a, b))
    assert step_of(low) <= step_of(high)
    assert low * 1000 - 0.001 <= step_of(low) <= max(1.0, low * 1000) * 1.02 + 1


counts = st.integers(0, 50)
damages = st.builds(
    FaultImpact, st.sampled_from(["f1", "f2"]), st.just(NOW), late=st.none() | st.floats(0, 9),
    gaps=st.dictionaries(st.sampled_from([step_of(0.1), step_of(9.0)]), st.integers(1, 50)),
    ended=counts, tokens=st.integers(50, 99), lost=counts, bound=counts,
)  # fmt: skip


@given(st.lists(damages, max_size=6), st.randoms())
def test_what_gateways_tell_adds_up_in_any_order(told: list[FaultImpact], chance: Any) -> None:
    mixed = list(told)
    chance.shuffle(mixed)
    for one, other in zip(measure(DEFAULTS, merged(told), NOW), measure(DEFAULTS, merged(mixed), NOW), strict=True):
        assert (one.total, one.bad) == (other.total, other.bad) and 0 <= one.bad <= one.total
        assert sum(spent.bad for spent in one.spent) == one.bad


@given(damages)
def test_an_event_keeps_all_of_it(damage: FaultImpact) -> None:
    found = damage_of(event_of(damage, "a-1", damage.fault, "gw1"))
    assert found is not None and found.late == pytest.approx(damage.late, abs=0.0001)
    assert (found.gaps, found.ended, found.tokens, found.lost, found.bound) == (
        damage.gaps, damage.ended, damage.tokens, damage.lost, damage.bound,
    )  # fmt: skip


def tracker(clock: Any = None) -> FaultImpactTracker:
    """The tracker of a gateway that sent its last request to a-22222222 one and a half seconds after the fault."""
    table = SimpleNamespace(
        record=lambda launch: None, dispatched={"a-22222222": (5, NOW + 1500.0)}, longest_launch_wait=lambda: 0.0
    )
    return FaultImpactTracker(SimpleNamespace(name="gw1", now=lambda: clock.now if clock else 0.0), table)


def test_a_gateway_tells_each_fault_once_and_again_when_there_is_news() -> None:
    clock = SimpleNamespace(now=0.0)
    told = tracker(clock)
    told.resumed("a-22222222", Cause.CONNECTION_CUT, 0.25, 40)
    told.ended("b-22222222", Cause.MOVED, 40)
    told.ended("b-22222222", Cause.OVERLOADED, 40)
    ((first, event),) = told.events()
    assert event.subject == "group/a" and event.fault_id == "" and event.reason == "connection-cut"
    assert not list(told.events()), "nothing is new"
    told.noticed("a-22222222", Cause.CRASH, NOW, "f1")
    told.ended("a-22222222", Cause.CRASH, 60)
    told.bound("a-22222222", Cause.CRASH)
    ((again, event),) = told.events()
    assert again == first and event.message == "1 of 3 streams resumed" and event.fault_id == "f1"
    damage = damage_of(event)
    assert damage == FaultImpact("f1", NOW, "a", "process-exited", 1.5, {step_of(0.25): 1}, 1, 100, 60, 1)
    clock.now = QUIET + 1
    assert not list(told.events())
    told.resumed("a-22222222", Cause.CRASH, 0.25, 40)
    assert next(told.events())[0] != first, "it was forgotten"
    for number in range(2 * MAX_FAULTS):
        told.noticed(f"c-{number}", Cause.CRASH, NOW, f"f{number}")
    assert len(list(told.events())) == MAX_FAULTS


def test_a_cut_that_turns_out_to_be_a_planned_end_costs_nothing() -> None:
    told = tracker()
    told.resumed("a-22222222", Cause.CONNECTION_CUT, 9.0, 40)
    ((first, event),) = told.events()
    assert damage_of(event) is not None
    told.noticed("a-22222222", Cause.OPERATOR, NOW, "f1")
    ((again, event),) = told.events()
    assert again == first and damage_of(event) is None
    told.noticed("b-22222222", Cause.OPERATOR, NOW, "f2")
    assert not list(told.events())


def test_a_gateway_that_was_lost_is_a_fault_with_an_id_though_no_notice_tells_of_it() -> None:
    told = tracker()
    told.resumed("", "gateway-lost", 2.0, 40)
    ((_, event),) = told.events()
    damage = damage_of(event)
    assert damage is not None and damage.fault == event.fault_id != "" and event.subject == "gateway/gw1"
    found = measure(DEFAULTS, [damage], damage.at_ms)
    assert [one.total for one in found] == [0, 1, 40, 1], "no launch was over"


def test_what_is_said_of_a_budget_is_never_better_than_it_is() -> None:
    worst = FaultImpact(
        "f1", NOW - HOUR, "a", "hang", gaps={step_of(0.1): 99_999, step_of(9.0): 1}, ended=2000, tokens=9, lost=9
    )
    documents = objectives(measure(SloPolicy().objectives(), [worst], NOW), NOW - 2 * HOUR, NOW)
    rows = {row[0]: row[1:] for row in ([column.cell(one, None) for column in COLUMNS] for one in documents)}  # type: ignore[arg-type]
    assert rows["requestRto"] == ["99% within 5s", "99.999%", "100000 streams", "0.00", "99%"]
    assert rows["tokenRpo"][1] == "0%" and rows["tokenRpo"][-1] == "SPENT"
    assert documents[0]["status"]["since"] is not None and documents[0]["status"]["kept"] is True
    ((fault, _, group, why, spent),) = spenders(documents, datetime.fromtimestamp(NOW / 1000, UTC))
    assert (fault, group, why) == ("f1", "a", "hang") and "of tokenRpo" in spent and "of recoveryGoodput" in spent
    assert {one["status"]["kept"] for one in objectives(measure(DEFAULTS, [], NOW), None, NOW)} == {None}
