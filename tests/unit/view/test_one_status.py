"""`get`, `describe`, `top`, `wait` and the dashboard use the same status, age and restarts of a group."""

import pytest
from msgspec.structs import replace

from infctl.view.dashboard.row import LoadRow
from infctl.view.documents.build import documents
from infctl.view.documents.columns import GROUP_STATUS
from infctl.view.explain.wait_condition import evaluate, parse
from infctl.view.kinds import Kind
from infctl.view.top.loads import TopKind, loads
from tests.unit.view.describe.healthy_group import NOW, healthy_snapshot, page, page_text


@pytest.mark.parametrize("state", ["Ready", "Suspect", "Unfit", "Draining", "Unpublished", "Ready?", "Unknown"])
def test_status(state):
    snapshot = healthy_snapshot()
    if state == "Ready?":
        snapshot.node_leases.clear()
    elif state == "Unknown":
        snapshot.group_status.clear()
        snapshot.endpoints.clear()
    elif state == "Unpublished":
        snapshot.endpoints.clear()
    else:
        snapshot.endpoints["a"] = replace(snapshot.endpoints["a"], state=state.lower())
    tables = documents(snapshot, Kind.GROUP)[0], loads(snapshot, TopKind.GROUPS, {})[0], LoadRow(snapshot, "a").document
    assert (
        {GROUP_STATUS.cell(document, NOW) for document in tables} == {page(snapshot, Kind.GROUP, "a").state} == {state}
    )
    assert state in page_text(page(snapshot, Kind.POOL, snapshot.groups["a"].pool)).split()
    assert evaluate(snapshot, Kind.GROUP, "a", parse("ready", Kind.GROUP)).met == state.startswith("Ready")


@pytest.mark.parametrize(("created", "restarts"), [("2026-01-01T00:00:00Z", 7), ("2026-01-02T00:00:00Z", 0)])
def test_restarts_reset_when_group_is_recreated(created, restarts):
    snapshot = healthy_snapshot()
    snapshot.groups["a"] = replace(snapshot.groups["a"], created_at=created)
    snapshot.generations["a"] = replace(snapshot.generations["a"], created_at="2026-01-01T00:00:00Z", restarts=7)
    document = documents(snapshot, Kind.GROUP)[0]
    assert (document["metadata"]["createdAt"], document["status"]["restarts"]) == (created, restarts)
    assert f"Restarts: {restarts}," in page_text(page(snapshot, Kind.GROUP, "a"))
