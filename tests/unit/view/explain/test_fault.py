"""A fault's timeline, from its first sign to the affected clients, is the same under each of its ids."""

from infctl.domain.operations.slo import FaultImpact
from infctl.store.fault_impact import event_of
from infctl.view.describe.context import PageContext
from infctl.view.explain.fault import fault, is_known, related
from infctl.view.state.snapshot import Snapshot
from tests.unit.view.snapshots import NOW, K, faulty_snapshot, put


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
    assert (page.state, page.why) == ("Fault", "process-exited: 100 of 101 streams resumed, 1 failed")
    assert dict(page.facts)["Streams"] == (
        "202 affected, 200 resumed, output paused 100ms (p50), 900ms (p99), 2 failed"
    )
