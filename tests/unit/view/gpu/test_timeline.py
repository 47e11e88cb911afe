"""A GPU's timeline includes the streams that its fault migrated, even those that moved before the notice."""

from typing import Any

import pytest

from infctl.store.records.cluster import EventRecord, NodeStatus
from infctl.store.records.gpus import GpuRecord
from infctl.view.gpu.timeline import timeline
from infctl.view.state.gpus import find_gpu
from infctl.view.state.snapshot import Snapshot

NAME = "gpu-1"
Row = tuple[str, str, str, str, dict[str, Any]]
FAULT: list[Row] = [
    ("01.00", "gpu.finding", f"gpu/{NAME}", "f1", {}),
    ("01.01", "launch.failed", "group/a", "f1", {"launch": "a-1"}),
    ("01.01", "fault.written", "group/a", "f1", {"launch": "a-1"}),
]


def stream_events(*rows: Row, fault: str = "") -> list[tuple[str, str]]:
    snapshot = Snapshot()
    snapshot.node_status = {"n1": NodeStatus(node="n1", gpus=[GpuRecord(name=NAME, pci="00000000:18:00", index=0)])}
    snapshot.events = {
        f"e{i}": EventRecord(
            at=f"2026-01-02T03:04:{at}Z",
            kind=kind,
            subject=subject,
            actor="node/n1",
            fault_id=id_,
            fields=fields,
            message=fields.get("message", ""),
        )
        for i, (at, kind, subject, id_, fields) in enumerate((*FAULT, *rows))
    }
    events = timeline(snapshot, find_gpu(snapshot, NAME), fault)
    return [
        (event["status"]["type"], event["status"]["subject"]) for event in events if "stream" in event["status"]["type"]
    ]


def moved(at: str, stream: str, launch: str, fault: str = "", attempt: int = 2) -> Row:
    return at, "stream.migrating", f"stream/{stream}", fault, {"launch": launch, "attempt": attempt}


def resumed(at: str, stream: str, attempt: int = 2) -> Row:
    return at, "stream.resumed", f"stream/{stream}", "", {"launch": "b-1", "attempt": attempt}


def test_migration_before_notice_is_included() -> None:
    rows = [moved("01.02", "s", "a-1"), resumed("01.05", "s")]
    expected = [("stream.migrating", "stream/s"), ("stream.resumed", "stream/s")]
    assert stream_events(*rows) == expected
    assert stream_events(*rows, fault="f1") == expected


def test_migration_after_notice_is_included() -> None:
    assert len(stream_events(moved("01.02", "s", "a-1", "f1"), resumed("01.05", "s"))) == 2


def test_unrelated_migrations_are_excluded() -> None:
    assert stream_events(moved("00.50", "early", "a-1"), resumed("00.60", "early")) == []
    assert stream_events(moved("01.02", "other", "b-1"), resumed("01.05", "other")) == []
    assert stream_events(moved("01.02", "another", "a-1", "f2"), resumed("01.05", "another")) == []


@pytest.mark.parametrize(("message", "count"), [("eof at token 7: connection closed", 2), ("abort-500 at token 7", 0)])
def test_broken_connection_may_precede_finding(message: str, count: int) -> None:
    cut = moved("00.50", "s", "a-1")
    cut[4]["message"] = message
    assert len(stream_events(cut, resumed("00.60", "s"))) == count


def test_later_migration_is_excluded() -> None:
    rows = [
        moved("01.02", "s", "a-1"),
        resumed("01.05", "s"),
        moved("09.00", "s", "b-1", attempt=3),
        resumed("09.10", "s", 3),
    ]
    assert len(stream_events(*rows)) == 2


def test_other_fault_has_no_events() -> None:
    assert stream_events(moved("01.02", "s", "a-1"), fault="f2") == []
