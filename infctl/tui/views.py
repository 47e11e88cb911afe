"""The dashboard's views, with their rows and columns."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass

from infctl.view.dashboard.board import Board
from infctl.view.dashboard.columns import GPUS, GROUPS, STREAMS
from infctl.view.dashboard.row import LoadRow, Row
from infctl.view.dashboard.usage_rows import (
    KEY_COLUMNS,
    MODEL_COLUMNS,
    SLOW_REQUEST_COLUMNS,
    list_last_hour_rows,
    list_model_rows,
)
from infctl.view.documents.columns import COLUMNS, Column
from infctl.view.kinds import Kind
from infctl.view.top.columns import COLUMNS as LOADS
from infctl.view.top.loads import TopKind, loads


@dataclass(frozen=True, slots=True, eq=False)
class View:
    """One screen. `depends_on_others` means that its rows also depend on objects of other kinds.

    Without a `kind`, its rows come from the request history, and no action applies to them.
    """

    key: str
    name: str
    kind: Kind | None
    columns: Sequence[Column]
    rows: Callable[[Board], list[Row]]
    depends_on_others: bool = False
    hints: tuple[str, ...] = ("/ filter", ": go", "enter open", "s sort")  # the most useful keys first


def _view_of_kind(key: str, name: str, kind: Kind, columns: Sequence[Column] = ()) -> View:
    return View(key, name, kind, columns or COLUMNS[kind], lambda board: board.rows(kind))


def _group_rows(board: Board) -> list[Row]:
    return [LoadRow(board.snapshot, name) for name in sorted(board.snapshot.groups)]


def _gateway_rows(board: Board) -> list[Row]:
    return [Row(("", str(load["metadata"]["name"])), load) for load in loads(board.snapshot, TopKind.GATEWAYS, {})]


def _last_hour_rows(board: Board) -> list[Row]:
    return list_last_hour_rows(board.snapshot, board.usage.last_hour)


def _model_rows(board: Board) -> list[Row]:
    return list_model_rows(board.rows(Kind.POOL), board.usage.model_figures)


_PLOT_HINTS = ("left/right minute", "m slowest", "enter requests", "g groups", "/ filter", ": go", "s sort")
_LOAD_HINTS = ("g plots", "/ filter", ": go", "enter open", "s sort")
_USAGE_HINTS = ("enter requests", "/ filter", ": go", "s sort", "left/right columns")
_REQUEST_HINTS = ("esc back", "enter explain", "/ filter", "s sort", "left/right columns")
# The overview's columns depend on the screen.
OVERVIEW = View("1", "Overview", None, (), _last_hour_rows, depends_on_others=True, hints=_PLOT_HINTS)
LOAD = View("1", "Load", Kind.GROUP, LOADS[TopKind.GROUPS], _group_rows, depends_on_others=True, hints=_LOAD_HINTS)
MODELS = View("9", "Models", None, MODEL_COLUMNS, _model_rows, depends_on_others=True, hints=_USAGE_HINTS)
KEYS = View("0", "Keys", None, KEY_COLUMNS, lambda board: board.usage.key_rows, hints=_USAGE_HINTS)
REQUESTS = View(
    "", "Requests", None, SLOW_REQUEST_COLUMNS, lambda board: board.usage.request_rows, hints=_REQUEST_HINTS
)
VIEWS = (  # the tabs
    OVERVIEW,
    _view_of_kind("2", "Nodes", Kind.NODE),
    _view_of_kind("3", "Groups", Kind.GROUP, GROUPS),
    _view_of_kind("4", "GPUs", Kind.GPU, GPUS),
    _view_of_kind("5", "Streams", Kind.STREAM, STREAMS),
    View("6", "Gateways", Kind.GATEWAY, LOADS[TopKind.GATEWAYS], _gateway_rows, depends_on_others=True),
    _view_of_kind("7", "Events", Kind.EVENT),
    View("8", "Logs", Kind.GROUP, COLUMNS[Kind.GROUP], lambda board: board.rows(Kind.GROUP)),
    MODELS,
    KEYS,
)
BY_NAME = {view.name.lower(): view for view in (*VIEWS, LOAD)}


def view_of(word: str, kind: Kind | None) -> View | None:
    """Return the view whose name starts with `word`, or else the one that shows `kind`."""
    matches = (view for view in BY_NAME.values() if view.name.lower().startswith(word))
    return next(matches, None) or next((view for view in VIEWS if kind is not None and view.kind is kind), None)
