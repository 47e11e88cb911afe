"""Every view of a stream shows its prepared move, and only the gateway's answer has the progress."""

import pytest
from msgspec.structs import replace

from infctl.store.records.preparation import PreparationRecord
from infctl.view.dashboard.columns import STREAMS
from infctl.view.dashboard.live_values import LiveValues
from infctl.view.dashboard.row import StreamRow
from infctl.view.dashboard.summary import summary_lines
from infctl.view.describe.context import PageContext
from infctl.view.describe.stream import describe
from infctl.view.documents.build import stream_view
from infctl.view.documents.columns import rows
from infctl.view.explain.pages import endpoint
from infctl.view.explain.stream import stream as explain_stream
from infctl.view.kinds import Kind
from infctl.view.models.base import as_document
from infctl.view.streams.gateway_models import StreamInfo
from infctl.view.streams.report import page_of, report
from tests.unit.view.snapshots import NOW, K, put, serving_snapshot, stream

PREPARATION = PreparationRecord(group="b", source="healthy", why="moved by ann", tokens=900, prefilled=0)
MOVING = stream("r1", preparation=PREPARATION)


@pytest.fixture
def ctx() -> PageContext:
    snapshot = serving_snapshot()
    put(snapshot, K.stream("r1"), MOVING)
    put(snapshot, K.stream("r2"), stream("r2"))
    return PageContext(snapshot, NOW)


def test_listing_has_the_column_only_during_a_move(ctx: PageContext) -> None:
    documents = [as_document(stream_view(name, record)) for name, record in ctx.snapshot.streams.items()]
    columns, cells = rows(Kind.STREAM, documents, NOW, wide=False)
    assert columns[-1].title == "MOVING TO"
    assert [(row[1], row[-1]) for row in cells] == [("DECODING", "b"), ("DECODING", "-")]
    assert rows(Kind.STREAM, documents[1:], NOW, wide=False)[0] == columns[:-1]


def test_show_prefers_the_gateways_answer(ctx: PageContext) -> None:
    info = StreamInfo(stream="r1", state="DECODING", term=1, attempt=1, preparation=replace(PREPARATION, prefilled=512))
    assert "512 of 900 tokens prefilled" in dict(page_of(ctx, MOVING, info).facts)["Moving to"]
    assert "a context of 900 tokens" in dict(page_of(ctx, MOVING, None).facts)["Moving to"]
    assert "Moving to" not in dict(page_of(ctx, MOVING, replace(info, preparation=None)).facts)
    status = report(MOVING, info).status
    assert (status.record.preparation.prefilled_tokens, status.gateway.preparation.prefilled_tokens) == (None, 512)


def test_explain_and_describe_name_target_and_reason(ctx: PageContext) -> None:
    status = explain_stream(ctx, "r1").document().status
    assert (status.why, status.preparation.why) == ("its move to group/b is being prepared", "moved by ann")
    assert dict(describe(ctx, "r1").facts)["Reason"] == "moved by ann"
    for group in "ab":
        assert endpoint(ctx, group).page.tables[-1].rows == (("a", "b", "healthy", "1"),)


def test_dashboard_marks_finds_and_counts_the_move(ctx: PageContext) -> None:
    row = StreamRow(("", "r1"), MOVING)
    document = LiveValues().with_live_values(ctx.snapshot, row.document, 0.0)
    assert "a@3 -> b" in [column.cell(document, NOW) for column in STREAMS]
    assert "moving" in row.text
    assert "1 move being prepared" in str(summary_lines(ctx.snapshot, NOW, 200, 20))
