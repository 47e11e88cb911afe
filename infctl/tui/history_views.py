"""The views that show the request history: what they ask the gateways, and the way from a minute to its requests.

Invariants: only the view on screen is read. A gateway that does not answer is named, and if none does, the last answer
stays. Without any answer, the overview shows the load of each group instead of plots.
"""

import asyncio
import contextlib
from collections.abc import AsyncGenerator, Callable, Sequence
from dataclasses import replace
from datetime import datetime
from importlib import import_module

from infctl.client.connect import ClusterTarget
from infctl.client.query.history import QUICK_TIMEOUT_S, History
from infctl.store.usage_sums import HOUR, MINUTE
from infctl.tui.views import KEYS, LOAD, MODELS, OVERVIEW, REQUESTS, View
from infctl.view.dashboard.board import Board
from infctl.view.dashboard.last_hour import LastHour, find_first_minute, find_marks
from infctl.view.dashboard.model_panel import ModelPanel, format_minute, name_model
from infctl.view.dashboard.row import Row
from infctl.view.dashboard.usage_rows import (
    find_first_hour,
    list_key_rows,
    list_last_hour_columns,
    list_request_rows,
    summarise_models,
)
from infctl.view.describe.render import Line
from infctl.view.documents.columns import Column
from infctl.view.history.merge import RequestFilter, round_period
from infctl.view.humanize import short
from infctl.view.kinds import Kind
from infctl.view.printable import flat
from infctl.view.wrap import hang

REFRESH_SECONDS = 5.0
FIRST_TIMEOUT_SECONDS = (
    1.0  # so that the others' answers show while one gateway is frozen; it gets a second try at once
)
TIMEOUT_SECONDS = 8.0  # enough for a busy gateway to sort a day of requests
MAX_REQUESTS = 200
MAX_NOTE_LINES = 2
MIN_TABLE_LINES = 3  # its titles and two models
GOOD_PANEL_LINES = 11  # plots of three lines


class HistoryViews:
    """`tab` is the view that the user chose, which may be any. `request_filter` is set while its requests are open."""

    def __init__(self, board: Board, target: ClusterTarget | None, tab: View) -> None:
        self.tab = tab
        self.minute_ms: int | None = None  # selected in the plots
        self.request_filter: RequestFilter | None = None
        self._board = board
        self._target = target
        self._notes: dict[View, list[str]] = {}  # of the views that have been read
        self._read_at: dict[View, datetime] = {}  # the last answer
        self._has_failed = target is None
        self._has_tried = asyncio.Event()

    @property
    def shown_view(self) -> View:
        is_overview_empty = self._has_failed and self._board.usage.last_hour is None
        return LOAD if self._wanted_view is OVERVIEW and is_overview_empty else self._wanted_view

    @property
    def _wanted_view(self) -> View:
        return REQUESTS if self.request_filter else self.tab

    # navigation
    def open_tab(self, tab: View) -> None:
        self.tab = tab
        self.request_filter = None

    def select_minute(self, model: Row | None, step: int) -> None:
        """Move by `step` minutes, or with 0 to the model's slowest."""
        hour = self._board.usage.last_hour
        if hour is None or model is None:
            return
        if step:
            index = hour.find_index(self.minute_ms) + (0 if self.minute_ms is None else step)
            self.minute_ms = hour.minutes[min(len(hour.minutes) - 1, max(0, index))]
        else:
            self.minute_ms = hour.find_slowest_minute(model.name)

    def open_requests(self, row: Row, now: datetime) -> bool:
        """Show the slowest requests that a row counts. Return False if the view has no such rows."""
        view = self.shown_view
        if view not in (OVERVIEW, MODELS, KEYS):
            return False
        now_ms = now.timestamp() * 1000
        period = RequestFilter(find_first_minute(now_ms) if view is OVERVIEW else find_first_hour(now_ms), int(now_ms))
        if view is OVERVIEW and self.minute_ms is not None:
            period = RequestFilter(self.minute_ms, self.minute_ms + MINUTE)
        self.request_filter = (
            replace(period, keys=frozenset({row.name})) if view is KEYS else replace(period, model=row.name)
        )
        self._board.usage.request_rows = []
        self._notes.pop(REQUESTS, None)
        self._read_at.pop(REQUESTS, None)
        return True

    def go_back(self) -> bool:
        """Leave the requests, or else the selected minute. Return False if there is neither."""
        if self.request_filter is not None:
            self.request_filter = None
        elif self.minute_ms is not None and self.shown_view is OVERVIEW:
            self.minute_ms = None
        else:
            return False
        return True

    def find_object(self, row_name: str) -> tuple[Kind, str]:
        """Return what describes a row: a request's stream or a model's first pool. The name is "" if nothing does."""
        if self.shown_view is REQUESTS:
            return Kind.STREAM, row_name
        pools = (name for name, pool in self._board.snapshot.pools.items() if pool.model == row_name)
        return Kind.POOL, "" if self.shown_view is KEYS else min(pools, default="")

    # painting
    def list_columns(self, rows: Sequence[Row], width: int) -> Sequence[Column]:
        hour = self._board.usage.last_hour
        if self.shown_view is OVERVIEW and hour is not None:
            return list_last_hour_columns(rows, hour, self.minute_ms, width)
        return self.shown_view.columns

    def draw(self, model: Row | None, row_count: int, now: datetime, width: int, height: int) -> list[Line]:
        """Plot a model. The table of all models, below it, keeps up to half of `height`."""
        hour = self._board.usage.last_hour
        if hour is None or model is None:
            return []
        table_height = min(row_count + 1, max(MIN_TABLE_LINES, min(height // 2, height - GOOD_PANEL_LINES)))
        return ModelPanel(hour, model.name, self.minute_ms, now).lines(width, height - table_height)

    def format_notes(self, now: datetime, width: int) -> list[Line]:
        """Say what the view shows, and what it lacks."""
        view = self._wanted_view
        if view.kind is not None:
            return []
        if self._target is None:
            return [(("a recording has no request history", "dim"),)]
        if view not in self._notes:
            return [(("reading the history", "dim"),)]
        title = short(flat(self._format_title(now)), width)
        lines: list[Line] = [] if view is OVERVIEW else [((title, "bold"),)]
        if self._notes[view]:
            texts = list(hang("", flat("; ".join(self._notes[view])), "", width))
            if len(texts) > MAX_NOTE_LINES:
                texts = [*texts[: MAX_NOTE_LINES - 1], short(" ".join(texts[MAX_NOTE_LINES - 1 :]), width)]
            lines += [((text, "yellow"),) for text in texts]
        return lines

    def _format_title(self, now: datetime) -> str:
        if (requests := self.request_filter) is None:
            return f"Requests of the last day, since {format_minute(find_first_hour(now.timestamp() * 1000), now)}"
        subject = f"key {min(requests.keys) or '(no key)'}" if requests.keys else name_model(requests.model)
        period = f"from {format_minute(requests.since_ms, now)} to {format_minute(requests.until_ms, now)}"
        if self.tab is not OVERVIEW:
            period = "in the last day"
        is_empty = REQUESTS in self._read_at and not self._board.usage.request_rows
        return (
            f"No requests of {subject} {period}" if is_empty else f"Requests of {subject} {period}, highest TTFT first"
        )

    # reading
    async def follow(self, now: Callable[[], datetime], is_held: Callable[[], bool]) -> AsyncGenerator[None]:
        """Read the view's history, and again whenever it is due and not `is_held`. Yield after each time."""
        view = self._wanted_view
        if self._target is None or view.kind is not None:
            self._has_tried.set()
            return
        await asyncio.to_thread(import_module, "infctl.client.api.gateway")
        is_whole = await self.read(now(), FIRST_TIMEOUT_SECONDS)
        self._has_tried.set()
        yield
        if not is_whole:
            await self.read(now(), TIMEOUT_SECONDS)
            yield
        while not (view is REQUESTS and view in self._read_at):  # they stay while the user goes through them
            await asyncio.sleep(REFRESH_SECONDS)
            if not is_held():
                await self.read(now(), TIMEOUT_SECONDS)
                yield

    async def wait_for_first_try(self) -> None:
        """Let other work stand back until the first plots can be drawn."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(QUICK_TIMEOUT_S):
                await self._has_tried.wait()

    async def read(self, now: datetime, timeout: float = QUICK_TIMEOUT_S) -> bool:
        """Read the view's history once, and return whether every gateway answered."""
        view = self._wanted_view
        if self._target is None or view.kind is not None:
            return True
        history = History(self._board.snapshot.gateways, self._target, timeout)
        await self._ask(history, view, now.timestamp() * 1000)
        notes = history.notes
        if history.answered:
            self._read_at[view] = now
        else:
            notes = notes or ["no gateway is running, and each keeps its own history"]
            if view in self._read_at:
                notes.insert(0, f"as of {self._read_at[view]:%H:%M:%S}")
            self._has_failed |= timeout > FIRST_TIMEOUT_SECONDS
        self._notes[view] = notes
        return history.answered and not history.missing

    async def _ask(self, history: History, view: View, now_ms: float) -> None:
        usage = self._board.usage
        first_ms = find_first_minute(now_ms) if view is OVERVIEW else find_first_hour(now_ms)
        period = round_period(first_ms, None, now_ms)
        if self.request_filter is not None:
            requests = await history.list_requests(self.request_filter, "ttft", MAX_REQUESTS)
            if history.answered:
                usage.request_rows = list_request_rows(requests)
        elif view is MODELS:
            table = await history.sum_usage(*period, HOUR, ("model",))
            if history.answered:
                usage.model_figures = summarise_models(table)
        elif view is KEYS:
            table, last_uses = await asyncio.gather(
                history.sum_usage(*period, 0, ("key", "model")), history.find_last_uses()
            )
            if history.answered:
                usage.key_rows = list_key_rows(table, last_uses)
        else:
            table, events = await asyncio.gather(
                history.sum_usage(*period, MINUTE, ("model",)), history.list_events(*period, with_streams=False)
            )
            if history.answered:
                usage.last_hour = LastHour(table, find_marks(self._board.snapshot, events.values()), now_ms)
                if self.minute_ms is not None and self.minute_ms < first_ms:
                    self.minute_ms = None
