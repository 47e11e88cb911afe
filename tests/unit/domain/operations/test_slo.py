"""SLO error budgets: how gateways report fault impact, and how it is summed and presented."""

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
    gap_bucket_ms,
    measure,
    merge_impacts,
)
from infctl.store.fault_impact import event_of, impact_of
from infctl.store.records.slo import SloPolicy
from infctl.view.reports.slo import COLUMNS, objectives, spenders
from infctl_daemon.gateway.telemetry.fault_impact import MAX_FAULTS, QUIET_SECONDS, FaultImpactTracker

NOW = 1_800_000_000_000.0
HOUR = 3_600_000.0


def measure_objective(impacts: list[FaultImpact], objective: Objective) -> ObjectiveResult:
    (result,) = measure([objective], merge_impacts(impacts), NOW)
    return result


def test_without_a_fault_nothing_is_spent() -> None:
    for result in measure(DEFAULTS, [], NOW):
        assert result.is_met and result.burn == 0 and result.good is None


@pytest.mark.parametrize(
    ("aim", "limit", "total", "bad"),
    [
        (Indicator.SERVICE_RTO, 1.0, 2, 1),
        (Indicator.REQUEST_RTO, 5.0, 100, 2),
        (Indicator.TOKEN_RPO, None, 10_000, 50),
        (Indicator.GOODPUT, 5.0, 101, 3),
    ],
)
def test_units_of_each_objective(aim: Indicator, limit: float | None, total: int, bad: int) -> None:
    kill = FaultImpact(
        "f1",
        NOW - HOUR,
        late=0.2,
        gaps={gap_bucket_ms(0.3): 98, gap_bucket_ms(6.0): 2},
        ended=1,
        tokens=10_000,
        lost=50,
    )
    idle = FaultImpact("f2", NOW - HOUR / 2, late=3.0, bound=4)
    result = measure_objective([kill, idle], Objective(aim, 0.99, 86400.0, limit))
    assert (result.total, result.bad) == (total, bad)
    assert result.burn == pytest.approx(bad / total / 0.01)
    assert [spent.damage.fault for spent in result.spent] == ["f2" if aim is Indicator.SERVICE_RTO else "f1"]


def test_goodput_uses_request_rto_limit() -> None:
    slow = FaultImpact("f1", NOW, gaps={gap_bucket_ms(3.0): 1})
    for limit, bad in ((5.0, 0), (2.0, 1)):
        aims = [Objective(Indicator.REQUEST_RTO, 0.9, 60.0, limit), Objective(Indicator.GOODPUT, 0.9, 60.0)]
        assert [result.bad for result in measure(aims, [slow], NOW)] == [bad, bad]


def test_fault_outside_window_is_ignored() -> None:
    old = FaultImpact("f1", NOW - 2 * HOUR, ended=1, tokens=9, lost=9)
    assert not measure_objective([old], Objective(Indicator.TOKEN_RPO, 0.9, 7201.0)).is_met
    assert measure_objective([old], Objective(Indicator.TOKEN_RPO, 0.9, 7199.0)).total == 0


@given(st.floats(0, 600), st.floats(0, 600))
def test_gap_buckets_are_ordered_and_within_two_percent(a: float, b: float) -> None:
    low, high = sorted((a, b))
    assert gap_bucket_ms(low) <= gap_bucket_ms(high)
    assert low * 1000 - 0.001 <= gap_bucket_ms(low) <= max(1.0, low * 1000) * 1.02 + 1


counts = st.integers(0, 50)
IMPACTS = st.builds(
    FaultImpact, st.sampled_from(["f1", "f2"]), st.just(NOW), late=st.none() | st.floats(0, 9),
    gaps=st.dictionaries(st.sampled_from([gap_bucket_ms(0.1), gap_bucket_ms(9.0)]), st.integers(1, 50)),
    ended=counts, tokens=st.integers(50, 99), lost=counts, bound=counts,
)  # fmt: skip


@given(st.lists(IMPACTS, max_size=6), st.randoms())
def test_merge_order_does_not_matter(impacts: list[FaultImpact], chance: Any) -> None:
    mixed = list(impacts)
    chance.shuffle(mixed)
    for result, other in zip(
        measure(DEFAULTS, merge_impacts(impacts), NOW), measure(DEFAULTS, merge_impacts(mixed), NOW), strict=True
    ):
        assert (result.total, result.bad) == (other.total, other.bad) and 0 <= result.bad <= result.total
        assert sum(spent.bad for spent in result.spent) == result.bad


@given(IMPACTS)
def test_impact_event_round_trip(impact: FaultImpact) -> None:
    decoded = impact_of(event_of(impact, "a-1", impact.fault, "gw1"))
    assert decoded is not None and decoded.late == pytest.approx(impact.late, abs=0.0001)
    assert (decoded.gaps, decoded.ended, decoded.tokens, decoded.lost, decoded.bound) == (
        impact.gaps, impact.ended, impact.tokens, impact.lost, impact.bound,
    )  # fmt: skip


def make_tracker(clock: Any = None) -> FaultImpactTracker:
    """The tracker of a gateway that sent its last request to a-22222222 one and a half seconds after the fault."""
    table = SimpleNamespace(
        record=lambda launch: None, dispatched={"a-22222222": (5, NOW + 1500.0)}, longest_launch_wait=lambda: 0.0
    )
    return FaultImpactTracker(SimpleNamespace(name="gw1", now=lambda: clock.now if clock else 0.0), table)


def test_tracker_reports_only_changes() -> None:
    clock = SimpleNamespace(now=0.0)
    tracker = make_tracker(clock)
    tracker.resumed("a-22222222", Cause.CONNECTION_CUT, 0.25, 40)
    tracker.ended("b-22222222", Cause.MOVED, 40)
    tracker.ended("b-22222222", Cause.OVERLOADED, 40)
    ((first, event),) = tracker.events()
    assert event.subject == "group/a" and event.fault_id == "" and event.reason == "connection-cut"
    assert not list(tracker.events()), "nothing is new"
    tracker.noticed("a-22222222", Cause.CRASH, NOW, "f1")
    tracker.ended("a-22222222", Cause.CRASH, 60)
    tracker.bound("a-22222222", Cause.CRASH)
    ((again, event),) = tracker.events()
    assert again == first and event.message == "1 of 3 streams resumed, 2 failed" and event.fault_id == "f1"
    impact = impact_of(event)
    assert impact == FaultImpact("f1", NOW, "a", "process-exited", 1.5, {gap_bucket_ms(0.25): 1}, 1, 100, 60, 1)
    clock.now = QUIET_SECONDS + 1
    assert not list(tracker.events())
    tracker.resumed("a-22222222", Cause.CRASH, 0.25, 40)
    assert next(tracker.events())[0] != first, "it was forgotten"
    for number in range(2 * MAX_FAULTS):
        tracker.noticed(f"c-{number}", Cause.CRASH, NOW, f"f{number}")
    assert len(list(tracker.events())) == MAX_FAULTS


def test_planned_stop_uses_no_budget() -> None:
    tracker = make_tracker()
    tracker.resumed("a-22222222", Cause.CONNECTION_CUT, 9.0, 40)
    ((first, event),) = tracker.events()
    assert impact_of(event) is not None
    tracker.noticed("a-22222222", Cause.OPERATOR, NOW, "f1")
    ((again, event),) = tracker.events()
    assert again == first and impact_of(event) is None
    tracker.noticed("b-22222222", Cause.OPERATOR, NOW, "f2")
    assert not list(tracker.events())


def test_lost_gateway_gets_fault_id() -> None:
    tracker = make_tracker()
    tracker.resumed("", "gateway-lost", 2.0, 40)
    ((_, event),) = tracker.events()
    impact = impact_of(event)
    assert impact is not None and impact.fault == event.fault_id != "" and event.subject == "gateway/gw1"
    results = measure(DEFAULTS, [impact], impact.at_ms)
    assert [result.total for result in results] == [0, 1, 40, 1], "no launch was over"


def test_budget_display_never_rounds_up() -> None:
    worst = FaultImpact(
        "f1",
        NOW - HOUR,
        "a",
        "hang",
        gaps={gap_bucket_ms(0.1): 99_999, gap_bucket_ms(9.0): 1},
        ended=2000,
        tokens=9,
        lost=9,
    )
    documents = objectives(measure(SloPolicy().objectives(), [worst], NOW), NOW - 2 * HOUR, NOW)
    rows = {row[0]: row[1:] for row in ([column.cell(document, None) for column in COLUMNS] for document in documents)}  # type: ignore[arg-type]
    assert rows["requestRto"] == ["99% within 5s", "99.999%", "100000 streams", "0.00", "99%"]
    assert rows["tokenRpo"][1] == "0%" and rows["tokenRpo"][-1] == "SPENT"
    assert documents[0]["status"]["since"] is not None and documents[0]["status"]["kept"] is True
    ((fault, _, group, why, spent),) = spenders(documents, datetime.fromtimestamp(NOW / 1000, UTC))
    assert (fault, group, why) == ("f1", "a", "hang") and "of tokenRpo" in spent and "of recoveryGoodput" in spent
    assert {document["status"]["kept"] for document in objectives(measure(DEFAULTS, [], NOW), None, NOW)} == {None}
