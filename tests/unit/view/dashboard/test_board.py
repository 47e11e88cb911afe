"""The dashboard's model: row order, alerts, recovery figures and latency history."""

from collections.abc import Iterable
from datetime import timedelta

import pytest

from infctl.store.records.cluster import (
    EventRecord,
    GroupStatus,
    NodeStatus,
)
from infctl.store.records.gateways import GatewayRecord, LaunchLoad
from infctl.store.records.gpus import FindingRecord, GpuRecord
from infctl.view.dashboard.alerts import alerts
from infctl.view.dashboard.board import Board
from infctl.view.dashboard.columns import GPUS, STREAMS
from infctl.view.dashboard.history import MAX_SAMPLES, SAMPLE_SECONDS, History
from infctl.view.dashboard.live_values import LiveValues
from infctl.view.dashboard.row import Row
from infctl.view.dashboard.sorting import RowFilter, SortOrder, arrange
from infctl.view.dashboard.summary import measure_recovery, summary_lines
from infctl.view.documents.build import documents
from infctl.view.documents.columns import Column
from infctl.view.gpu.sample import LiveGpu
from infctl.view.kinds import Kind
from infctl.view.state.snapshot import Snapshot
from infctl.view.tones import Tone
from tests.unit.view.snapshots import NOW, K, endpoint, put, serving_snapshot, stream


def streams(snapshot: Snapshot) -> list[Row]:
    """All of them, as a board that hears of them for the first time has them."""
    board = Board()
    list(board.take(snapshot, [("streams",)]))
    return board.rows(Kind.STREAM)


def names(rows: Iterable[Row]) -> list[str]:
    return [row.name for row in rows]


def test_numeric_sort_puts_unknown_last() -> None:
    snapshot = Snapshot()
    for name, committed in (("r1", 9), ("r2", 100), ("r3", 20)):
        put(snapshot, K.stream(name), stream(name, committed))
    put(snapshot, K.stream("r0"), stream("r0", group=""))
    rows = streams(snapshot)

    def sort_names(order: SortOrder) -> list[str]:
        return names(arrange(rows, STREAMS, order, RowFilter(), NOW))

    assert sort_names(SortOrder()) == sort_names(SortOrder("no such column")) == ["r0", "r1", "r2", "r3"]
    assert sort_names(SortOrder(descending=True)) == ["r3", "r2", "r1", "r0"]
    assert sort_names(SortOrder("TOKENS")) == ["r0", "r1", "r3", "r2"]
    assert sort_names(SortOrder("TOKENS", descending=True)) == ["r2", "r3", "r1", "r0"]
    assert sort_names(SortOrder("GROUP")) == sort_names(SortOrder("GROUP", descending=True)) == ["r1", "r2", "r3", "r0"]


@pytest.mark.parametrize(
    ("text", "expected"),
    [("", ["r1", "r2"]), ("LLAMA", ["r1"]), ("decoding !llama", ["r2"]), ("llama qwen", []), ("!", ["r1", "r2"])],
)
def test_filter_selects_rows(text: str, expected: list[str]) -> None:
    snapshot = Snapshot()
    put(snapshot, K.stream("r1"), stream("r1", model="llama"))
    put(snapshot, K.stream("r2"), stream("r2", model="qwen"))
    assert names(arrange(streams(snapshot), STREAMS, SortOrder(), RowFilter.of(text), NOW)) == expected


def test_a_healthy_cluster_has_no_alerts_and_each_fault_has_one() -> None:
    snapshot = serving_snapshot()
    assert alerts(snapshot) == []
    put(snapshot, K.group_status("a"), GroupStatus(group="a", node="n", phase="failed", reason="TooManyEnds"))
    put(snapshot, K.endpoint("a"), None)
    put(snapshot, K.endpoint("b"), endpoint("b", "suspect"))
    put(snapshot, K.gateway("gw"), GatewayRecord(gateway="gw", incarnation="i", url="u", snapshot_age_ms=60_000.0))
    finding = FindingRecord(id="f", key="xid-79", fault_class="reboot", evidence="fallen off the bus")
    gpu = GpuRecord(name="gpu-1", pci="0", index=3, state="lost", held=True, findings=[finding])
    put(snapshot, K.node_status("n"), NodeStatus(node="n", gpus=[gpu]))
    by_subject = {alert.subject: (alert.tone, alert.text) for alert in alerts(snapshot)}
    assert by_subject == {
        "group/a": (Tone.BAD, "failed: TooManyEnds"),
        "group/b": (Tone.WARN, "suspect"),
        "pool/p": (Tone.BAD, "no ready groups"),
        "gpu/n/3": (Tone.BAD, "xid-79: fallen off the bus"),
        "gateway/gw": (Tone.WARN, "routing table is 60 s old"),
    }
    tones = [alert.tone for alert in alerts(snapshot)]
    assert tones == sorted(tones, key=lambda tone: tone is not Tone.BAD)


def test_lost_node_raises_one_alert() -> None:
    snapshot = serving_snapshot()
    put(snapshot, K.node_lease("n"), None)
    assert [(alert.subject, alert.text) for alert in alerts(snapshot)] == [("node/n", "node daemon is not responding")]


def test_recovery_is_counted_from_events() -> None:
    snapshot = serving_snapshot()
    for n, frozen in enumerate((10.0, 40.0, 200.0)):
        event = EventRecord(at="", kind="stream.resumed", subject=f"stream/r{n}", actor="gw",
                            fields={"frozen_ms": frozen, "replayed_tokens": 100})  # fmt: skip
        put(snapshot, K.event(f"e{n}"), event)
    put(snapshot, K.event("e9"), EventRecord(at="", kind="stream.failed", subject="stream/r9", actor="gw"))
    counters = {"dropped_late": 4, "dropped_epoch": 1, "poison": 7}
    put(snapshot, K.gateway("gw"), GatewayRecord(gateway="gw", incarnation="i", url="u", stats={"counters": counters}))
    recovery = measure_recovery(snapshot)
    assert (recovery.moved, recovery.lost, recovery.gap_p50, recovery.gap_p99) == (3, 1, 40.0, 200.0)
    assert (recovery.recomputed_tokens, recovery.late_frames) == (300, 5)


@pytest.mark.parametrize("max_lines", [4, 6, 14])
def test_summary_is_truncated_with_count(max_lines: int) -> None:
    snapshot = serving_snapshot()
    for n in range(30):
        put(snapshot, K.node_spec(f"gone-{n}"), None)
        put(snapshot, K.node_status(f"gone-{n}"), NodeStatus(node=f"gone-{n}"))
    lines = summary_lines(snapshot, NOW, 200, max_lines)
    text = ["".join(part for part, _ in line) for line in lines]
    assert len(text) <= max_lines
    assert any(line.startswith("Alerts") and "30" in line for line in text)
    if max_lines > 4:
        assert text[-1].startswith("  and ")


def test_board_reports_changed_kinds() -> None:
    board = Board()
    snapshot = serving_snapshot()
    everything = [(name,) for name in ("nodes", "pools", "groups", "endpoints", "gateways", "streams", "events")]
    assert {Kind.NODE, Kind.GROUP, Kind.GATEWAY} <= set(board.take(snapshot, everything))
    assert set(board.take(snapshot, [put(snapshot, K.stream("r1"), stream("r1"))])) == {Kind.STREAM}
    assert set(board.take(snapshot, [put(snapshot, K.stream("r1"), stream("r1"))])) == {None}
    assert names(board.rows(Kind.STREAM)) == ["r1"]
    assert set(board.take(snapshot, [put(snapshot, K.stream("r1"), None)])) == {Kind.STREAM}
    assert board.rows(Kind.STREAM) == []


def test_rows_match_listing_and_are_reused() -> None:
    board = Board()
    snapshot = serving_snapshot()
    changed = [put(snapshot, K.stream(f"r{n}"), stream(f"r{n}", committed=n, principal="team-a")) for n in range(3)]
    cards = [GpuRecord(name=f"gpu-{n}", pci=str(n), index=n, groups=["a"]) for n in range(2)]
    changed.append(put(snapshot, K.node_status("n"), NodeStatus(node="n", gpus=cards)))
    everything = [(name,) for name in ("nodes", "pools", "groups", "endpoints", "gateways")]
    assert {Kind.STREAM, Kind.GPU} <= set(board.take(snapshot, [*changed, *everything]))
    for kind in Kind:
        assert [row.document for row in board.rows(kind)] == documents(snapshot, kind)
    first = board.rows(Kind.STREAM)[0]
    assert "decoding" in first.text
    assert Kind.STREAM in set(
        board.take(snapshot, [put(snapshot, K.stream("r0"), stream("r0", committed=7, error="poison"))])
    )
    assert board.rows(Kind.STREAM)[0] is first is board.find(Kind.STREAM, "r0")
    assert first.document["status"]["committedTokens"] == 7
    assert "poison" in first.text
    snapshot.streams.clear()
    assert Kind.STREAM in set(board.take(snapshot, [("streams",)]))
    assert board.rows(Kind.STREAM) == []


@pytest.mark.parametrize(("kind", "columns"), [(Kind.STREAM, STREAMS), (Kind.GPU, GPUS)])
def test_every_column_sorts_by_record_field(kind: Kind, columns: tuple[Column, ...]) -> None:
    board = Board()
    snapshot = serving_snapshot()
    changed = [put(snapshot, K.stream(f"r{n}"), stream(f"r{n}")) for n in range(2)]
    changed.append(
        put(
            snapshot, K.node_status("n"), NodeStatus(node="n", gpus=[GpuRecord(name=f"gpu-{n}", pci="0") for n in "ab"])
        )
    )
    list(board.take(snapshot, changed))
    rows = board.rows(kind)
    for column in columns:
        assert names(arrange(rows, columns, SortOrder(column.title), RowFilter(), NOW)) == names(rows)


def test_moved_gpu_is_found_on_live_node() -> None:
    board = Board()
    snapshot = serving_snapshot()
    card = GpuRecord(name="gpu-1", pci="0", index=0)
    changed = [put(snapshot, K.node_status(node), NodeStatus(node=node, gpus=[card])) for node in ("gone", "n")]
    list(board.take(snapshot, changed))
    assert [row.key for row in board.rows(Kind.GPU)] == [("gone", "gpu-1"), ("n", "gpu-1")]
    gpu_row = board.find(Kind.GPU, "gpu-1")
    assert gpu_row is not None
    assert gpu_row.key == ("n", "gpu-1")


def test_large_change_is_applied_in_batches() -> None:
    board = Board()
    snapshot = Snapshot()
    nodes = [f"n{n:03}" for n in range(400)]
    changed = [
        put(snapshot, K.node_status(n), NodeStatus(node=n, gpus=[GpuRecord(name=f"gpu-{n}", pci="0")])) for n in nodes
    ]
    steps = [kind for kind in board.take(snapshot, changed) if kind]
    assert min(steps.count(Kind.NODE), steps.count(Kind.GPU)) > 2
    assert [sorted(names(board.rows(kind))) for kind in (Kind.NODE, Kind.GPU)] == [
        nodes,
        [f"gpu-{n}" for n in nodes],
    ]


def test_history_is_bounded_and_forgets_a_group_with_it() -> None:
    snapshot = serving_snapshot()
    history = History()
    load = LaunchLoad(streams=1, ttft_ms=80.0, itl_ms=20.0, tokens_per_s=50.0)
    put(snapshot, K.gateway("gw"), GatewayRecord(gateway="gw", incarnation="i", url="u", launches={"a-1": load}))
    for n in range(2 * MAX_SAMPLES):
        history.take(snapshot, n * SAMPLE_SECONDS)
        history.take(snapshot, n * SAMPLE_SECONDS + 0.1)
    assert history.groups.keys() == {"a"}
    assert list(history.groups["a"].ttft_ms) == [80.0] * MAX_SAMPLES
    put(snapshot, K.group_spec("a"), None)
    history.take(snapshot, 1e6)
    assert history.groups == {}


def test_live_stream_rate_expires() -> None:
    snapshot = serving_snapshot()
    live_values = LiveValues()
    put(snapshot, K.stream("r1"), stream("r1", 1))
    (row,) = documents(snapshot, Kind.STREAM)
    assert live_values.with_live_values(snapshot, row, 0.0)["live"] == {
        "generation": 3,
        "committed": None,
        "rate": None,
    }
    live_values.take_streams({"r1": 100}, 10.0)
    live_values.take_streams({"r1": 140}, 12.0)
    assert live_values.with_live_values(snapshot, row, 12.5)["live"] == {
        "generation": 3,
        "committed": 140,
        "rate": 20.0,
    }
    assert live_values.with_live_values(snapshot, row, 60.0)["live"]["committed"] is None
    assert "live" not in row


def test_utilization_is_a_bar_or_unknown() -> None:
    cell = next(column.cell for column in GPUS if column.title == "UTIL")
    samples = (LiveGpu(0, "0", utilization=75), LiveGpu(0, "0", utilization=0), LiveGpu(0, "0"), None)
    assert [cell({"live": sample}, NOW) for sample in samples] == ["██████░░  75%", "░░░░░░░░   0%", "-", "-"]


def test_ages_are_sorted_by_their_time_not_by_their_text() -> None:
    snapshot = Snapshot()
    for name, ago in (("r1", 90), ("r2", 3600), ("r3", 5)):
        put(snapshot, K.stream(name), stream(name, started_at=(NOW - timedelta(seconds=ago)).isoformat()))
    assert names(arrange(streams(snapshot), STREAMS, SortOrder("AGE"), RowFilter(), NOW)) == ["r2", "r1", "r3"]
