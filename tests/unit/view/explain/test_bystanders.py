"""Bystanders add up over gateways, and change no objective."""

from infctl.domain.operations.slo import Bystanders, FaultImpact, Indicator, Objective, measure, merge_impacts
from infctl.store.fault_impact import event_of, impact_of
from infctl.view.describe.context import PageContext
from infctl.view.explain.bystanders import bystander_views
from infctl.view.explain.fault import fault
from infctl.view.explain.pages import endpoint
from tests.unit.view.snapshots import NOW, K, put, serving_snapshot


def test_explain_merges_the_gateways_reports() -> None:
    snapshot = serving_snapshot()
    for gateway, cost in (("g1", Bystanders(3, 0.7, 11.0)), ("g2", Bystanders(2, 0.6, 12.5))):
        impact = FaultImpact("f1", 1.0, "a", "process-exited", bystanders=cost)
        put(snapshot, K.event(gateway), event_of(impact, "a-1", "f1", gateway))
    ctx = PageContext(snapshot, NOW)
    facts = dict(fault(ctx, "f1").page.facts)
    assert facts["Bystanders"] == "5 streams on the targets did not move, longest pause 700ms, slowed for 12.5s"
    assert endpoint(ctx, "a").page.tables[-1].rows[0][-3:] == ("5", "700ms", "12.5s")
    assert endpoint(ctx, "b").bystanders == []


def test_event_of_an_older_gateway_shows_no_cost() -> None:
    impact = FaultImpact("f1", 1.0, "a", "process-exited", gaps={100: 1})
    event = event_of(impact, "a-1", "f1", "g1")
    for name in ("bystanders", "bystander_pause_ms", "bystander_slowed_ms"):
        del event.fields[name]
    assert impact_of(event) == impact
    assert bystander_views([impact]) == []


def test_harmless_stall_does_not_hide_a_later_one_of_its_launch() -> None:
    harmless = FaultImpact("a-1", 1000.0, "a", "hang", bystanders=Bystanders(4, 9.0, 9.0))
    costly = FaultImpact("a-1", 900_000.0, "a", "hang", gaps={8000: 2})
    last_minute = Objective(Indicator.REQUEST_RTO, 0.99, 60.0, 5.0)
    (result,) = measure([last_minute], merge_impacts([harmless, costly]), 901_000.0)
    assert (result.total, result.bad) == (2, 2)
