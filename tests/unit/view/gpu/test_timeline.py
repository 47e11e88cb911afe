"""A GPU's timeline includes the streams that its fault migrated, even those that moved before the notice."""

from __future__ import annotations

from typing import Any

import pytest

from infctl.store.gpu_records import GpuRecord
from infctl.store.records import EventRecord, NodeStatus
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


def told(*rows: Row, fault: str = "") -> list[tuple[str, str]]:
    s = Snapshot()
    s.node_status = {"n1": NodeStatus(node="n1", gpus=[GpuRecord(name=NAME, pci="00000000:18:00", index=0)])}
    s.events = {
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
    found = timeline(s, find_gpu(s, NAME), fault)
    return [
        (event["status"]["type"], event["status"]["subject"]) for event in found if "stream" in event["status"]["type"]
    ]


def moved(at: str, stream: str, launch: str, fault: str = "", attempt: int = 2) -> Row:
    return at, "stream.migrating", f"stream/{stream}", fault, {"launch": launch, "attempt": attempt}


def resumed(at: str, stream: str, attempt: int = 2) -> Row:
    return at, "stream.resumed", f"stream/{stream}", "", {"launch": "b-1", "attempt": attempt}


def test_a_stream_whose_gateway_saw_the_cut_before_the_notice_is_in_it_with_how_it_goes_on() -> None:
    rows = [moved("01.02", "s", "a-1"), resumed("01.05", "s")]
    wanted = [("stream.migrating", "stream/s"), ("stream.resumed", "stream/s")]
    assert told(*rows) == wanted
    assert told(*rows, fault="f1") == wanted


def test_a_stream_that_moved_for_the_notice_is_in_it_with_how_it_goes_on() -> None:
    assert len(told(moved("01.02", "s", "a-1", "f1"), resumed("01.05", "s"))) == 2


def test_streams_that_left_earlier_or_another_launch_or_for_another_fault_are_not() -> None:
    assert told(moved("00.50", "early", "a-1"), resumed("00.60", "early")) == []
    assert told(moved("01.02", "other", "b-1"), resumed("01.05", "other")) == []
    assert told(moved("01.02", "another", "a-1", "f2"), resumed("01.05", "another")) == []


@pytest.mark.parametrize(("message", "count"), [("eof at token 7: connection closed", 2), ("abort-500 at token 7", 0)])
def test_a_cut_may_be_seen_before_the_daemon_says_anything(message: str, count: int) -> None:
    cut = moved("00.50", "s", "a-1")
    cut[4]["message"] = message
    assert len(told(cut, resumed("00.60", "s"))) == count


def test_a_later_move_of_the_same_stream_is_not() -> None:
    rows = [
        moved("01.02", "s", "a-1"),
        resumed("01.05", "s"),
        moved("09.00", "s", "b-1", attempt=3),
        resumed("09.10", "s", 3),
    ]
    assert len(told(*rows)) == 2


def test_of_another_fault_there_is_nothing() -> None:
    assert told(moved("01.02", "s", "a-1"), fault="f2") == []
