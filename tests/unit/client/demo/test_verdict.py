"""The demo's verdict follows from its observations and names each violated guarantee."""

from typing import Any

import pytest

from infctl.client.demo.fault import InjectedFault
from infctl.client.demo.report import Arrivals
from infctl.client.demo.verdict import GroupLaunch, Observations, assemble
from infctl.store.records.cluster import EventRecord, FaultNotice

BEFORE = GroupLaunch("a", "a-old", 1)
AFTER = GroupLaunch("a", "a-new", 2)
GOOD: dict[str, Any] = {"tokens": 20, "lost": 0, "repeated": 0, "exact": True, "differs_at": -1, "faults": []}


def event(kind: str, **fields: Any) -> EventRecord:
    return EventRecord(at="t", kind=kind, subject="stream/r1", actor="gateway/g", fields=fields)


def make_observations(**verdict: Any) -> Observations:
    """Tokens every 50 ms; the fault after the tenth at 0.5 s; the eleventh at 0.80 s."""
    frames = [(i + 1, 0.05 * (i + 1)) for i in range(10)] + [(11 + i, 0.80 + 0.05 * i) for i in range(10)]
    observations = Observations(
        [Arrivals("r1", frames)], [{**GOOD, **verdict}], BEFORE, InjectedFault("SIGKILL", 0.51, 1000.0), AFTER
    )
    observations.events = [
        event("stream.migrating", at_ms=1012.0, committed=10, term=1, attempt=2),
        event("stream.resumed", at_ms=1100.0, prefill_ms=40.0, replayed_tokens=15, launch="b-x"),
    ]
    notice = FaultNotice(fault_id="f", group="a", launch="a-old", generation=1, reason="process-exited", at_ms=1005.0)
    observations.noticed = {"a-old": (notice, 1010.0)}
    observations.dispatched = {"a-old": (5, 1004.0)}
    return observations


def test_passing_report_and_timeline() -> None:
    outcome = assemble("sim", "kill-rank", 20, make_observations())
    assert outcome.passed
    report = outcome.report.to_dict()
    assert report == {
        "engine": "sim", "fault": "kill-rank", "tokens": 20, "lost": 0, "repeated": 0, "exact": True,
        "gap_ms": 250.0, "net_gap_ms": 210.0, "prefill_ms": 40.0, "detect_ms": 12.0, "replayed_tokens": 15,
        "launch_before": "a-old", "launch_after": "a-new", "generation_before": 1, "generation_after": 2,
        "requests_after_notice": 0,
    }  # fmt: skip
    assert [float(line.split()[0]) for line in outcome.timeline[:6]] == [-10.0, 0.0, 5.0, 12.0, 100.0, 290.0]


@pytest.mark.parametrize(
    ("verdict", "words"),
    [
        ({"lost": 1, "exact": False}, "1 tokens lost"),
        ({"repeated": 2, "exact": False}, "2 repeated"),
        ({"exact": False, "differs_at": 12}, "from token 12"),
        ({"tokens": 21}, "21 tokens received, 20 requested"),
        ({"faults": ["the stream ended without [DONE]"]}, "without [DONE]"),
    ],
)
def test_each_violation_is_reported(verdict: dict[str, Any], words: str) -> None:
    outcome = assemble("sim", "kill-rank", 20, make_observations(**verdict))
    assert not outcome.passed
    assert any(words in problem for problem in outcome.problems)


def test_missing_verdict_or_migration_fails() -> None:
    nothing = make_observations()
    nothing.verdict = []
    assert not assemble("sim", "kill-rank", 20, nothing).passed
    unmoved = make_observations()
    unmoved.events = []
    outcome = assemble("sim", "kill-rank", 20, unmoved)
    assert any("no stream migrated" in p for p in outcome.problems)
    assert outcome.report.gap_ms is None


def test_requests_after_the_notice_are_counted() -> None:
    late = make_observations()
    late.dispatched_at_notice = {"a-old": (5, 1004.0)}
    late.dispatched = {"a-old": (8, 1100.0)}
    assert assemble("sim", "kill-rank", 20, late).report.requests_after_notice == 3
    late.dispatched_at_notice = late.dispatched  # they were sent while the notice was on its way to the gateway
    assert assemble("sim", "kill-rank", 20, late).report.requests_after_notice == 0
    late.dispatched_at_notice = {}
    assert assemble("sim", "kill-rank", 20, late).report.requests_after_notice == 1
