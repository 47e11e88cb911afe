"""The overview's plots: their figures, their marks, and that they fit and lose no peak."""

import pytest

from infctl.store.records.cluster import EventRecord
from infctl.store.records.history import RequestRow
from infctl.store.stamp import text_of
from infctl.store.usage_sums import MINUTE, UsageTable
from infctl.view.dashboard.last_hour import METRICS, MINUTES, LastHour, find_first_minute, find_marks, format_amount
from infctl.view.dashboard.model_panel import ModelPanel
from infctl.view.dashboard.plots import bar, draw_plot, draw_sparkline, find_column
from tests.tui.fake_cluster import NOW, ago, full_update

NOW_MS = NOW.timestamp() * 1000


def make_hour(rows: list[RequestRow], now_ms: float = NOW_MS) -> LastHour:
    table = UsageTable(find_first_minute(now_ms), int(now_ms) + MINUTE, MINUTE, ("model",))
    table.add_rows(rows)
    return LastHour(table, (), now_ms)


def figures(hour: LastHour, model: str) -> list[str]:
    return [metric.format(hour.measure(model, metric)[hour.find_index(None)]) for metric in METRICS]


def test_figures_are_those_of_the_last_whole_minute() -> None:
    slow = RequestRow(started_at=ago(60), model="a", slot_ms=30_000, ttft_ms=30_000, duration_ms=50_000,
                      prompt_tokens=400, cached_tokens=100, output_tokens=600)  # fmt: skip
    refused = RequestRow(started_at=ago(5), outcome="refused")
    cancelled = RequestRow(started_at=ago(5), model="a", outcome="cancelled")
    hour = make_hour([slow, refused, cancelled])
    assert figures(hour, "a") == ["2", "10", "30s", "0.5", "25%", "0"]
    assert figures(hour, "") == ["3", "10", "30s", "0.5", "25%", "1"]
    assert figures(hour, "idle") == ["0", "0", "-", "0", "-", "0"]


def test_the_first_requests_show_at_once_at_their_true_rate() -> None:
    row = RequestRow(started_at=text_of(NOW_MS), model="a", ttft_ms=0, duration_ms=20_000, output_tokens=1000)
    assert figures(make_hour([row], NOW_MS + 20_000), "a")[:2] == ["1", "50"]


def test_faults_and_rollouts_are_marked_for_their_model() -> None:
    events = [
        EventRecord(at=ago(seconds), kind=kind, subject=subject, actor="", reason=reason)
        for seconds, kind, subject, reason in (
            (10, "fault.written", "group/llama-a", "hang"),
            (20, "fault.written", "group/llama-a", "hang"),
            (30, "fault.absorbed", "group/llama-a", "hang"),
            (70, "fault.written", "group/qwen-7", "xid"),
            (80, "fault.written", "group/qwen-a", "drained"),
            (130, "fault.absorbed", "gateway/gw-1", "gateway-lost"),
            (190, "rollout.complete", "pool/qwen", ""),
            (200, "node.cordoned", "node/gpu-01", ""),
        )
    ]
    assert [(mark.letter, mark.model, mark.text) for mark in find_marks(full_update().snapshot, events)] == [
        ("F", "llama", "group/llama-a hang"),
        ("F", "qwen", "group/qwen-7 xid"),
        ("F", "", "gateway/gw-1 gateway-lost"),
        ("R", "qwen", "pool/qwen rollout complete"),
    ]


@pytest.mark.parametrize("width", [7, 24, 25, 30, 41, 65])
def test_each_minute_shows_above_its_cursor(width: int) -> None:
    for index in range(MINUTES):
        values = tuple(float(minute == index) for minute in range(MINUTES))
        assert draw_sparkline(values, width)[find_column(index, MINUTES, width)] != " "


def test_heights() -> None:
    assert draw_plot((None, 0.0, 0.001, 4.0, 6.0, 8.0), 3, 2) == ("  ⣼", " ⣸⣿")
    assert draw_sparkline((1.0, 1.0), 1, least_top=2) == "⣤"
    assert draw_sparkline((0.0, None), 2) == "  "
    assert (bar(0.5, 4), bar(7.0, 4), bar(-1.0, 4)) == ("██░░", "████", "░░░░")


def test_amounts_have_at_most_four_characters() -> None:
    texts = [format_amount(value) for value in (0, 0.26, 9.99, 999, 999.7, 1234, 999_999, 3.8e7, 2e9)]
    assert texts == ["0", "0.3", "10", "999", "1k", "1.2k", "1M", "38M", "2G"]


@pytest.mark.parametrize(("width", "height"), [(48, 7), (61, 8), (80, 11), (200, 41)])
def test_the_panel_fills_its_space_exactly(width: int, height: int) -> None:
    model = "organisation/a-model-with-a-very-long-name-and-its-quantisation"
    row = RequestRow(started_at=ago(60), model=model, ttft_ms=700_000, duration_ms=700_000, prompt_tokens=1)
    heading, *lines = ModelPanel(make_hour([row] * 1200), model, None, NOW).lines(width, height)
    assert len(lines) == height - 1 and sum(len(text) for text, _ in heading) <= width
    assert {sum(len(text) for text, _ in line) for line in lines[1:]} == {width}
