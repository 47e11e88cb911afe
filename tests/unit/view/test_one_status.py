"""`get`, `describe`, `top`, `wait` and the dashboard use the same status, age and restarts of a group."""

import pytest
from msgspec.structs import replace

from infctl.view.dashboard.row import LoadRow
from infctl.view.documents.build import documents
from infctl.view.documents.columns import GROUP_STATUS
from infctl.view.explain.wait_condition import parse, standing
from infctl.view.kinds import Kind
from infctl.view.top.loads import TopKind, loads
from tests.unit.view.describe.test_pages import NOW, page, snapshot, told


@pytest.mark.parametrize("state", ["Ready", "Suspect", "Unfit", "Draining", "Unpublished", "Ready?", "Unknown"])
def test_status(state):
    s = snapshot()
    if state == "Ready?":
        s.node_leases.clear()
    elif state == "Unknown":
        s.group_status.clear()
        s.endpoints.clear()
    elif state == "Unpublished":
        s.endpoints.clear()
    else:
        s.endpoints["a"] = replace(s.endpoints["a"], state=state.lower())
    tables = documents(s, Kind.GROUP)[0], loads(s, TopKind.GROUPS, {})[0], LoadRow(s, "a").document
    assert {GROUP_STATUS.cell(document, NOW) for document in tables} == {page(s, Kind.GROUP, "a").state} == {state}
    assert state in told(page(s, Kind.POOL, s.groups["a"].pool)).split()
    assert standing(s, Kind.GROUP, "a", parse("ready", Kind.GROUP)).met == state.startswith("Ready")


@pytest.mark.parametrize(("created", "restarts"), [("2026-01-01T00:00:00Z", 7), ("2026-01-02T00:00:00Z", 0)])
def test_restarts_belong_to_one_group_of_that_name_and_not_to_its_daemon(created, restarts):
    s = snapshot()
    s.groups["a"] = replace(s.groups["a"], created_at=created)
    s.generations["a"] = replace(s.generations["a"], created_at="2026-01-01T00:00:00Z", restarts=7)
    document = documents(s, Kind.GROUP)[0]
    assert (document["metadata"]["createdAt"], document["status"]["restarts"]) == (created, restarts)
    assert f"Restarts: {restarts}," in told(page(s, Kind.GROUP, "a"))
