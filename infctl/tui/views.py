"""The dashboard's views, with their rows and columns."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass

from infctl.view.dashboard.board import Board
from infctl.view.dashboard.columns import GPUS, GROUPS, STREAMS
from infctl.view.dashboard.row import LoadRow, Row
from infctl.view.documents.columns import COLUMNS, Column
from infctl.view.kinds import Kind
from infctl.view.top.columns import COLUMNS as LOADS
from infctl.view.top.loads import TopKind, loads


@dataclass(frozen=True, slots=True)
class View:
    """One tab. `depends_on_others` means that its rows also depend on objects of other kinds."""

    key: str
    name: str
    kind: Kind
    columns: Sequence[Column]
    rows: Callable[[Board], list[Row]]
    depends_on_others: bool = False


def _view_of_kind(key: str, name: str, kind: Kind, columns: Sequence[Column] = ()) -> View:
    return View(key, name, kind, columns or COLUMNS[kind], lambda board: board.rows(kind))


def _group_rows(board: Board) -> list[Row]:
    return [LoadRow(board.snapshot, name) for name in sorted(board.snapshot.groups)]


def _gateway_rows(board: Board) -> list[Row]:
    return [Row(("", str(load["metadata"]["name"])), load) for load in loads(board.snapshot, TopKind.GATEWAYS, {})]


VIEWS = (
    View("1", "Overview", Kind.GROUP, LOADS[TopKind.GROUPS], _group_rows, depends_on_others=True),
    _view_of_kind("2", "Nodes", Kind.NODE),
    _view_of_kind("3", "Groups", Kind.GROUP, GROUPS),
    _view_of_kind("4", "GPUs", Kind.GPU, GPUS),
    _view_of_kind("5", "Streams", Kind.STREAM, STREAMS),
    View("6", "Gateways", Kind.GATEWAY, LOADS[TopKind.GATEWAYS], _gateway_rows, depends_on_others=True),
    _view_of_kind("7", "Events", Kind.EVENT),
    View("8", "Logs", Kind.GROUP, COLUMNS[Kind.GROUP], lambda board: board.rows(Kind.GROUP)),
)
BY_NAME = {view.name.lower(): view for view in VIEWS}


def view_of(word: str, kind: Kind | None) -> View | None:
    """Return the view whose name starts with `word`, or else the one that shows `kind`."""
    matches = (view for view in VIEWS if view.name.lower().startswith(word))
    return next(matches, None) or next((view for view in VIEWS if kind is not None and view.kind is kind), None)
