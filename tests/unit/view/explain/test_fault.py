"""A fault's timeline, from its first sign to the affected clients, is the same under each of its ids."""

from datetime import timedelta
from typing import Any

from infctl.domain.operations.slo import FaultImpact
from infctl.store.fault_impact import event_of
from infctl.store.keys import Keys
from infctl.store.records.cluster import EventRecord, FaultNotice
from infctl.view.describe.context import PageContext
from infctl.view.explain.fault import fault, is_known, related
from infctl.view.state.snapshot import Snapshot
from tests.unit.view.dashboard.test_board import NOW, put, serving_snapshot, stream

K = Keys()


def add_event(snapshot: Snapshot, ms: int, kind: str, subject: str, fault_id: str = "", **fields: Any) -> None:
    at = (NOW + timedelta(milliseconds=ms)).isoformat()
    record = EventRecord(at=at, kind=kind, subject=subject, actor="x", fault_id=fault_id, fields=fields)
    put(snapshot, K.event(f"e{ms:05}"), record)


def faulty_snapshot() -> Snapshot:
    """A GPU's finding ended a launch that had been given up under an id of its own; two streams moved, one did not."""
    snapshot = serving_snapshot()
    notice = FaultNotice(fault_id="f1", group="a", launch="a-1", generation=3, reason="process-exited",
                         evidence="rank 1: signal 9", by="node/n", at=NOW.isoformat(), at_ms=1.0,
                         caused_by="gpu-7")  # fmt: skip
    put(snapshot, K.fault("a", "a-1"), notice)
    add_event(snapshot, 0, "gpu.finding", "gpu/gpu-1", "gpu-7")
    add_event(snapshot, 5, "fault.written", "group/a", "f1", launch="a-1")
    for n, (frozen, replayed) in enumerate(((40.0, 100), (90.0, 200))):
        put(snapshot, K.stream(f"r{n}"), stream(f"r{n}", principal=f"team-{n}"))
        add_event(snapshot, 10 + n, "stream.migrating", f"stream/r{n}", "f1", launch="a-1", attempt=2)
        add_event(
            snapshot, 50 + n, "stream.resumed", f"stream/r{n}", attempt=2, frozen_ms=frozen, replayed_tokens=replayed
        )
    add_event(snapshot, 60, "stream.failed", "stream/r9", "f1", launch="a-1")
    add_event(snapshot, 70, "fault.written", "group/b", "f2", launch="b-1")
    return snapshot


def test_related_ids_share_one_timeline() -> None:
    snapshot = faulty_snapshot()
    assert related(snapshot, "f1") == related(snapshot, "gpu-7") == {"f1", "gpu-7"}
    assert related(snapshot, "f2") == {"f2"}
    assert [is_known(snapshot, name) for name in ("gpu-7", "f9", "")] == [True, False, False]
    for name in ("f1", "gpu-7"):
        page = fault(PageContext(snapshot, NOW), name).page
        (table,) = page.tables
        assert [(row[1], row[2], row[3]) for row in table.rows] == [
            ("+0ms", "gpu/gpu-1", "gpu.finding"),
            ("+5ms", "group/a", "fault.written"),
            ("+10ms", "stream/r0", "stream.migrating"),
            ("+11ms", "stream/r1", "stream.migrating"),
            ("+50ms", "stream/r0", "stream.resumed"),
            ("+51ms", "stream/r1", "stream.resumed"),
            ("+60ms", "stream/r9", "stream.failed"),
        ]


def test_fault_impact_is_counted() -> None:
    page = fault(PageContext(faulty_snapshot(), NOW), "f1").page
    assert (page.state, page.why) == ("process-exited", "rank 1: signal 9")
    facts = dict(page.facts)
    assert facts["Streams"] == (
        "3 affected, 2 resumed, stalled 40ms (p50), 90ms (p99), 300 tokens recomputed, 1 failed"
    )
    assert facts["Clients"] == "2 keys, team-0, team-1"


def test_a_fault_that_touched_no_stream_says_so() -> None:
    page = fault(PageContext(faulty_snapshot(), NOW), "f2").page
    assert dict(page.facts)["Streams"] == "none known"


def test_old_fault_uses_impact_records() -> None:
    snapshot = Snapshot()
    for gateway in ("g1", "g2"):
        impact = FaultImpact("f1", 1.0, "a", "process-exited", gaps={100: 98, 900: 2}, ended=1)
        put(snapshot, K.event(gateway), event_of(impact, "a-1", "f1", gateway))
    page = fault(PageContext(snapshot, NOW), "f1").page
    assert (page.state, page.why) == ("Fault", "process-exited: 100 of 101 streams resumed")
    assert dict(page.facts)["Streams"] == (
        "202 affected, 200 resumed, output paused 100ms (p50), 900ms (p99), 2 failed"
    )
