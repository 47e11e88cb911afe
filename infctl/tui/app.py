"""The dashboard application. A feed maintains one cluster snapshot, and every view is derived from it.

Invariants: no view waits for a gateway or daemon; the age of the data is always visible; stale data stays on screen,
is marked as stale, and disables actions.
"""

import asyncio
import gc
import math
import signal
import time
from collections.abc import Callable, Sequence
from dataclasses import replace
from datetime import datetime
from importlib import import_module
from typing import ClassVar

from textual import on, work
from textual.app import App, ComposeResult
from textual.binding import Binding, BindingType
from textual.events import Event, Key
from textual.filter import LineFilter
from textual.notifications import SeverityLevel
from textual.widgets import Input

from infctl.domain.ids import stream_of_client_id
from infctl.tui.actions import ACTIONS, BY_KEY, Action
from infctl.tui.ascii import AsciiFilter, ascii_of
from infctl.tui.feed import Feed, FeedUpdate
from infctl.tui.grid import Grid, GridState
from infctl.tui.history_views import HistoryViews
from infctl.tui.jobs import Job, Jobs
from infctl.tui.lines import Lines
from infctl.tui.mode import Mode
from infctl.tui.prompt import FILTER, Prompt
from infctl.tui.settings import Settings
from infctl.tui.status_bar import banner, foot, header, is_old, job_lines, tab_line
from infctl.tui.strip_patch import install
from infctl.tui.terminal import TerminalDriver
from infctl.tui.views import BY_NAME, LOAD, OVERVIEW, REQUESTS, VIEWS, View, view_of
from infctl.view.dashboard.board import Board
from infctl.view.dashboard.intents import intent_lines
from infctl.view.dashboard.row import Row
from infctl.view.dashboard.sorting import RowFilter, SortOrder, arrange
from infctl.view.dashboard.summary import summary_lines
from infctl.view.describe.render import Line
from infctl.view.documents.build import Doc
from infctl.view.documents.columns import Column
from infctl.view.kinds import WORDS, Kind
from infctl.view.printable import flat
lazy from infctl.tui.detail import Detail
lazy from infctl.tui.dialog import Dialog
lazy from infctl.tui.help import Help
lazy from infctl.tui.live_stats import poll_visible_rows

LATE_IMPORTS = ("infctl.tui.live_stats", "infctl.tui.detail", "infctl.tui.dialog", "yaml")
ROWS_PER_BATCH = 500  # rows
MAX_SUMMARY_LINES = 14
MIN_SUMMARY_LINES = 5  # above the plots: the cluster, and its worst alerts
MAX_INTENT_LINES = 3
KEY_PAINT_SECONDS = 0.25  # allowed for painting the result of a key press
MAX_UPDATE_DELAY_SECONDS = 0.5


def update_delay(now: float, key_at: float, started_at: float) -> float:
    """Return how long an update waits for key presses. Holding a key down cannot starve it."""
    return max(0.0, min(key_at + KEY_PAINT_SECONDS, started_at + MAX_UPDATE_DELAY_SECONDS) - now)


class Dashboard(App[str]):
    """Displays `feed` and calls `on_loaded` after the first complete snapshot. With `once`, returns the screen text."""

    CSS_PATH = "dashboard.tcss"
    ENABLE_COMMAND_PALETTE = False
    BINDINGS: ClassVar[list[BindingType]] = [
        *(Binding(view.key, f"view('{view.name.lower()}')", view.name, show=False) for view in VIEWS),
        *(Binding(action.key, f"act('{action.key}')", action.label, show=False) for action in ACTIONS),
        Binding("d", "detail('page')", show=False),
        Binding("x", "detail('why')", show=False),
        Binding("y", "detail('document')", show=False),
        Binding("l", "detail('log')", show=False),
        Binding("e", "events", show=False),
        # Priority bindings, so that keys typed right after them reach the prompt: `/q` must not quit.
        Binding("slash", "ask('/')", show=False, priority=True),
        Binding("colon", "ask(':')", show=False, priority=True),
        Binding("left", "minute(-1)", show=False, priority=True),
        Binding("right", "minute(1)", show=False, priority=True),
        Binding("m", "minute(0)", show=False),
        Binding("g", "groups", show=False),
        Binding("s", "sort", show=False),
        Binding("S", "turn", show=False),
        Binding("w", "wide", show=False),
        Binding("p", "hold", show=False),
        Binding("question_mark", "help", show=False),
        Binding("escape", "leave", show=False),
        Binding("ctrl+l", "lock", show=False),
        Binding("ctrl+y", "copy", show=False),
        Binding("q,ctrl+c", "quit", show=False, priority=False),
    ]

    def __init__(self, feed: Feed, settings: Settings, on_loaded: Callable[[], None] = lambda: None) -> None:
        install()
        super().__init__(TerminalDriver, ansi_color=True)  # the terminal's own colours, or with NO_COLOR its own two
        self.theme = "ansi-light" if settings.light else "ansi-dark"
        self.feed = feed
        self.settings = settings
        self._line_filters = (AsciiFilter(),) if settings.plain else ()
        self.board = Board()
        self.last_update: FeedUpdate | None = None
        self.history = HistoryViews(self.board, settings.target, BY_NAME[settings.view])
        self.locked = settings.locked
        self.paused = False
        self._on_loaded = on_loaded
        self._complete = False
        self.failure: Exception | None = None
        self.jobs = Jobs(self._on_job_output)
        self.detail: Detail | None = None
        self._wide = False
        self._grid_states: dict[str, GridState] = {}
        self._orders: dict[str, SortOrder] = {}
        self._filter_texts: dict[str, str] = {}
        self._missed_changes: frozenset[tuple[str, ...]] = frozenset()
        self._key_at = -math.inf  # time of the last key press
        self._all_rows: tuple[str, list[Row]] | None = None  # (view name, its rows); None when out of date
        self._summary: tuple[object, Sequence[Line]] | None = None  # (cache key, lines)
        self._layout_key: tuple[object, ...] = ()
        self._rows: Sequence[Row] = ()
        self._columns: Sequence[Column] = ()

    @property
    def view(self) -> View:
        return self.history.shown_view

    def compose(self) -> ComposeResult:
        yield Lines(fit=True, id="header")
        yield Lines(fit=True, id="tabs")
        yield Lines(fit=True, id="banner")
        yield Lines(fit=True, id="summary")
        yield Lines(fit=True, id="notes")
        yield Lines(fit=True, id="plots")
        yield Grid(id="grid")
        yield Lines(id="detail")
        yield Lines(fit=True, id="intents")
        yield Prompt()
        yield Lines(fit=True, id="keys")

    def on_mount(self) -> None:
        self.screen.set_class(self.settings.plain, "ascii")
        self.query_one("#detail").display = False
        self.query_one(Grid).focus()
        self._paint()
        self._follow()
        if not self.is_headless:
            for number in (signal.SIGTERM, signal.SIGHUP):  # exit cleanly to restore the terminal
                asyncio.get_running_loop().add_signal_handler(number, lambda: self.exit(return_code=143))

    def on_resize(self) -> None:
        if self.last_update is not None:
            self.call_later(self._paint_history)

    # rendering
    @work(exclusive=True, group="feed", exit_on_error=False)
    async def _follow(self) -> None:
        try:
            async for update in self.feed.updates():
                await self.apply_update(update)
                if self.settings.once and not update.missing:
                    await self.history.read(update.now)
                    self._paint_history()
                    await asyncio.sleep(0.05)  # let the screen paint
                    self.exit(self.text)
                    return
                if not (update.missing or self._complete):
                    self._complete = True
                    self._on_loaded()
                    self._follow_history()
                    self._load_in_background()
        except Exception as error:  # bugs too: without a feed, the screen would keep showing its data as fresh
            self.failure = error
            self.exit()

    @work(exclusive=True, group="history", exit_on_error=False)
    async def _follow_history(self) -> None:
        try:
            async for _ in self.history.follow(self._get_time, lambda: self.paused or self.detail is not None):
                self._paint_history()
        except Exception as error:  # as for the feed
            self.failure = error
            self.exit()

    def _get_time(self) -> datetime:
        assert self.last_update is not None
        return self.last_update.now

    def _paint_history(self) -> None:
        if state := self._grid_states.get(OVERVIEW.name):
            state.widths.clear()  # its columns share the screen, so they must also shrink
        self._all_rows = None
        self._paint()

    @work(exclusive=True, group="rows", exit_on_error=False)
    async def _load_in_background(self) -> None:
        """Preload the modules that the first screen does not need, then poll live stats for the visible rows."""
        await self.history.wait_for_first_try()
        for name in LATE_IMPORTS:
            await asyncio.to_thread(import_module, name)
        if self.settings.target is not None:
            await poll_visible_rows(self.board, self.settings.target, self._visible_rows)

    async def apply_update(self, update: FeedUpdate) -> None:
        """Apply an update in steps, letting key presses go first between them."""
        if self.paused:
            self._missed_changes |= update.changed
            self.last_update = replace(update, snapshot=self.board.snapshot)
            self._paint_frame()
            return
        started_at = time.monotonic()
        changed = update.changed | self._missed_changes
        self._missed_changes = frozenset()
        kinds: set[Kind] = set()
        for kind in self.board.take(update.snapshot, changed):
            if kind:
                kinds.add(kind)
            await self._yield_to_keys(started_at)
        self.board.history.take(update.snapshot, update.now.timestamp())
        await self._yield_to_keys(started_at)
        self.last_update = update
        if self.view in (OVERVIEW, LOAD):
            self._get_summary(update)
            await self._yield_to_keys(started_at)
        if self.view.kind in kinds or (self.view.depends_on_others and changed):
            self._all_rows = None
        self._paint()
        await self._yield_to_keys(started_at)
        gc.collect(0)  # collect while it is cheap: replaced records do not trigger the collector and would pile up

    async def _yield_to_keys(self, started_at: float) -> None:
        await asyncio.sleep(update_delay(time.monotonic(), self._key_at, started_at))

    async def on_event(self, event: Event) -> None:
        if isinstance(event, Key):
            self._key_at = time.monotonic()
        await super().on_event(event)

    @property
    def text(self) -> str:
        """Return the screen as plain text."""
        widgets = [widget for widget in self.screen.children if isinstance(widget, Lines | Grid) and widget.display]
        text = "\n".join(text for widget in widgets if (text := widget.text.rstrip()))
        return ascii_of(text) if self.settings.plain else text

    def get_line_filters(self) -> Sequence[LineFilter]:
        return [*super().get_line_filters(), *self._line_filters]

    @property
    def _kind(self) -> Kind | None:
        """Return the kind of the objects on screen."""
        return self.detail.kind if self.detail else self.view.kind

    def _paint(self) -> None:
        self._paint_frame()
        if self.last_update is None:
            return
        if self.detail is not None:
            self._paint_detail()
            return
        if self.view in (OVERVIEW, LOAD):
            self.query_one("#summary", Lines).show(self._get_summary(self.last_update))
        self._paint_grid()

    def _get_summary(self, update: FeedUpdate) -> Sequence[Line]:
        """Return the overview summary, cached per update because it scans the whole snapshot."""
        height = self.size.height
        max_lines = max(MIN_SUMMARY_LINES, height // 4 - 1) if self.view is OVERVIEW else max(4, height - 12)
        cache_key = update.now, self.size.width - 2, min(MAX_SUMMARY_LINES, max_lines)
        if self._summary is None or self._summary[0] != cache_key:
            self._summary = cache_key, summary_lines(self.board.snapshot, *cache_key)
        return self._summary[1]

    def _paint_frame(self) -> None:
        """Paint the header, tabs, banner, pending intents and key hints."""
        update = self.last_update
        width = self.size.width
        filter_text = (
            "" if self.detail or self.query_one(Prompt).display else self._filter_texts.get(self.view.name, "")
        )
        self.screen.set_class(is_old(update), "old")
        lines: dict[str, Sequence[Line]] = {
            "header": [header(self.feed.title, update, width, self._format_marks())],
            "tabs": [tab_line(self.history.tab.key, width)],
            "banner": banner(update),
            "keys": foot(self._kind if self.may_act else None, width, filter_text, None if self.detail else self.view),
            "intents": [],
            "notes": [] if self.detail or update is None else self.history.format_notes(update.now, width - 2),
        }
        if update is not None:
            intents = intent_lines(self.board.snapshot, update.now, width - 2, MAX_INTENT_LINES)
            jobs = job_lines(self.jobs.running, intents)[-MAX_INTENT_LINES:]
            lines["intents"] = [*(((f"  {text}", "yellow"),) for text in intents), *jobs]
        for name, widget_lines in lines.items():
            widget = self.query_one(f"#{name}", Lines)
            widget.display = bool(widget_lines)
            widget.show(widget_lines)
        self.query_one("#summary").display = self.view in (OVERVIEW, LOAD) and self.detail is None
        self.query_one("#plots").display = self.view is OVERVIEW and self.detail is None

    def _format_marks(self) -> str:
        marks = ["paused"] if self.paused else []
        if self.settings.protected:
            marks.append("protected")
        elif self.locked:
            marks.append("locked")
        return ", ".join(marks)

    def _paint_grid(self) -> None:
        """Paint the table, sorting and filtering again only if the rows or the view settings changed."""
        if self.last_update is None or self.detail is not None:
            return
        name = self.view.name
        order = self._orders.get(name, SortOrder())
        filter_text = self._filter_texts.get(name, "")
        layout_key = (name, order, filter_text, self._wide)
        if self._all_rows is None or self._all_rows[0] != name:
            self._all_rows = (name, self.view.rows(self.board))
            self._layout_key = ()
        columns = self.history.list_columns(self._all_rows[1], self.size.width)
        self._columns = columns = [column for column in columns if self._wide or not column.wide]
        if layout_key != self._layout_key:
            self._rows = arrange(self._all_rows[1], columns, order, RowFilter.of(filter_text), self.last_update.now)
            self._layout_key = layout_key
        grid = self.query_one(Grid)
        state = self._grid_states.setdefault(name, GridState(follows_newest=self.view.kind is Kind.EVENT))
        grid.show(state, columns, self._rows, order, self.last_update.now, self._with_live_stats)
        self._paint_plots()

    @on(Grid.Moved)
    def _paint_plots(self) -> None:
        """Plot the selected model in the lines that the rest of the overview leaves."""
        if self.view is not OVERVIEW or self.last_update is None:
            return
        plots = self.query_one("#plots", Lines)
        others = [widget for widget in self.screen.query_children(Lines) if widget.display and widget is not plots]
        height = self.size.height - sum(widget.virtual_size.height for widget in others)
        model = self.query_one(Grid).chosen
        plots.show(self.history.draw(model, len(self._rows), self.last_update.now, self.size.width, height))

    def _paint_table(self) -> None:
        """Repaint after a change of sorting, filter or columns."""
        self._paint_frame()
        self._paint_grid()

    def _with_live_stats(self, document: Doc) -> Doc:
        return self.board.live_values.with_live_values(self.board.snapshot, document, time.monotonic())

    def _visible_rows(self) -> tuple[Kind | None, Sequence[Row]]:
        is_hidden = self.paused or self.detail is not None or self.last_update is None
        return self.view.kind, () if is_hidden else self.query_one(Grid).on_screen

    # detail view
    def _paint_detail(self) -> None:
        assert self.detail is not None and self.last_update is not None
        series = self.board.history.groups.get(self.detail.name)
        lines = self.detail.lines(self.board, self.last_update.now, self.size.width - 2, series)
        self.query_one("#detail", Lines).show(lines)

    def open(self, kind: Kind, name: str, mode: Mode) -> None:
        """Open the detail view of an object."""
        self.close_detail()
        self.detail = Detail(kind, name, mode, self.settings.target)
        self.query_one(Grid).display = False
        detail = self.query_one("#detail", Lines)
        detail.display = True
        detail.scroll_to(y=0, animate=False)
        detail.focus()
        self._follow_detail(self.detail)
        self._paint()

    @work(exclusive=True, group="detail", exit_on_error=False)
    async def _follow_detail(self, detail: Detail) -> None:
        """Refresh the detail view with data from the gateway or daemon while it is open."""
        async for _ in detail.follow_live_data(lambda: self.board.snapshot, self._get_time):
            if self.detail is not detail:
                return
            view = self.query_one("#detail", Lines)
            at_end = view.is_vertical_scroll_end
            if not self.paused:
                self._paint_detail()
            if detail.mode is Mode.LOG and at_end:
                view.scroll_end(animate=False)

    def close_detail(self) -> None:
        self.detail = None
        self.workers.cancel_group(self, "detail")
        self.query_one("#detail").display = False
        grid = self.query_one(Grid)
        grid.display = True
        grid.focus()

    @on(Grid.Opened)
    def _open_selected(self) -> None:
        row = self.query_one(Grid).chosen
        if row and self.last_update and self.history.open_requests(row, self.last_update.now):
            self._grid_states.pop(REQUESTS.name, None)
            self._filter_texts.pop(REQUESTS.name, None)
            self._show_view()
        else:
            self.action_detail({"Logs": "log", "Requests": "why"}.get(self.view.name, "page"))

    def action_detail(self, mode: str) -> None:
        kind, name = self._selected
        detail_mode = Mode(mode)
        if self.view is REQUESTS and name not in self.board.snapshot.streams and detail_mode is not Mode.LOG:
            detail_mode = Mode.WHY  # the only page of a request that just the history has
        if detail_mode is Mode.LOG and kind is Kind.STREAM and (record := self.board.snapshot.streams.get(name)):
            kind = Kind.GROUP
            name = record.group
        if name and (detail_mode is not Mode.LOG or kind is Kind.GROUP):
            self.open(kind, name, detail_mode)

    def action_events(self) -> None:
        kind, name = self._selected
        if name and kind is not Kind.EVENT:
            self._filter_texts["Events"] = f"{kind.value}/{name}"
            self.action_view("events")

    @property
    def _selected(self) -> tuple[Kind, str]:
        """Return the object in the detail view or under the cursor. The name is empty if there is none."""
        if self.detail is not None:
            return self.detail.kind, self.detail.name
        row = self.query_one(Grid).chosen
        return self._find_object(row.name) if row else (Kind.GROUP, "")

    def _find_object(self, row_name: str) -> tuple[Kind, str]:
        return (self.view.kind, row_name) if self.view.kind else self.history.find_object(row_name)

    # navigation
    def action_view(self, name: str) -> None:
        self.history.open_tab(BY_NAME[name])
        self._show_view()

    def _show_view(self) -> None:
        if self.detail is not None:
            self.close_detail()
        self._paint_history()
        if self._complete:
            self._follow_history()

    def action_groups(self) -> None:
        self.action_view("overview" if self.view is LOAD else "load")

    def action_minute(self, step: int) -> None:
        """Select a neighbouring minute of the plots, or with 0 the slowest."""
        self.history.select_minute(self.query_one(Grid).chosen, step)
        self._paint_history()

    def action_leave(self) -> None:
        """Go back one step: from the prompt, the detail view, a filter, a list of requests, a minute, or the marks."""
        prompt = self.query_one(Prompt)
        if prompt.display:
            prompt.display = False
            self._focus_view()
            self._paint_frame()
        elif self.detail is not None:
            self.close_detail()
            self._paint()
        elif self._filter_texts.pop(self.view.name, ""):
            self._paint_table()
        elif self.history.go_back():
            self._show_view()
        else:
            self.query_one(Grid).forget_marks()

    def check_action(self, action: str, parameters: tuple[object, ...]) -> bool | None:
        """Disable `/` and `:` while an input has the focus or a dialog is open, and minutes except in the plots."""
        if action == "minute" and (self.view is not OVERVIEW or self.detail is not None):
            return False
        return action not in ("ask", "minute") or (len(self.screen_stack) == 1 and not isinstance(self.focused, Input))

    def action_ask(self, sign: str) -> None:
        self.query_one(Prompt).begin(sign, self._filter_texts.get(self.view.name, "") if sign == FILTER else "")
        if sign == FILTER:
            self._cache_search_texts()

    @work(exclusive=True, group="texts")
    async def _cache_search_texts(self) -> None:
        """Precompute the rows' search text before the user starts typing a filter."""
        rows = self._all_rows[1] if self._all_rows else []
        for first in range(0, len(rows), ROWS_PER_BATCH):
            for row in rows[first : first + ROWS_PER_BATCH]:
                row.text  # noqa: B018 (fills the cache)
            await asyncio.sleep(0)

    def _focus_view(self) -> None:
        self.query_one("#detail" if self.detail else "#grid").focus()

    @on(Prompt.FilterChanged)
    def _apply_filter(self, event: Prompt.FilterChanged) -> None:
        self._filter_texts[self.view.name] = event.text
        self._paint_table()

    @on(Prompt.Entered)
    def _jump_to_target(self, event: Prompt.Entered) -> None:
        """Jump to a view or an object."""
        self._focus_view()
        self._paint_frame()
        word, slash, name = event.text.lower().partition("/")
        kind = WORDS.get(word)
        if not word:
            return
        if word in ("q", "quit"):
            self.exit()
        elif slash and kind is not None and self.board.find(kind, name) is not None:
            self.open(kind, name, Mode.PAGE)
        elif name and kind is Kind.STREAM and self.settings.target and self._complete:
            self.open(kind, stream_of_client_id(name), Mode.WHY)  # the history may have it
        elif slash and kind is not None:
            self.notify(f"{kind.value}/{name} not found", severity="warning", markup=False)
        elif (view := view_of(word, kind)) is not None:
            self.action_view(view.name.lower())
        else:
            self.notify(f"unknown view {event.text!r}", severity="warning", markup=False)

    def action_sort(self) -> None:
        """Sort by the next column; after the last one, return to the default order."""
        titles = ["", *(column.title for column in self._columns if column.sorts)]
        order = self._orders.get(self.view.name, SortOrder())
        index = titles.index(order.column) if order.column in titles else 0
        self._orders[self.view.name] = SortOrder(titles[(index + 1) % len(titles)])
        self._paint_table()

    def action_turn(self) -> None:
        order = self._orders.get(self.view.name, SortOrder())
        self._orders[self.view.name] = replace(order, descending=not order.descending)
        self._paint_table()

    def action_wide(self) -> None:
        self._wide = not self._wide
        self._paint_table()

    def action_hold(self) -> None:
        self.paused = not self.paused
        self._paint_frame()

    def action_help(self) -> None:
        self.push_screen(Help(self.settings.plain))

    # actions
    @property
    def may_act(self) -> bool:
        """Return whether actions are allowed: the data is live and fresh, and neither locked nor protected."""
        is_unlocked = self.settings.target is not None and not self.settings.protected and not self.locked
        return is_unlocked and not is_old(self.last_update)

    def action_lock(self) -> None:
        self.locked = not self.locked
        self._paint_frame()

    def action_copy(self) -> None:
        targets = self._targets()
        if targets:
            self.copy_to_clipboard(" ".join(targets))
            self.notify(f"copied {targets[0]}{' and others' if len(targets) > 1 else ''}", markup=False)

    def _targets(self) -> list[str]:
        if self.detail is not None:
            return [f"{self.detail.kind.value}/{self.detail.name}"]
        objects = [self._find_object(row.name) for row in self.query_one(Grid).marked]
        return [f"{kind.value}/{name}" for kind, name in objects if name]

    def action_act(self, key: str) -> None:
        action: Action = BY_KEY[key]
        kind = self._kind
        if isinstance(self.focused, Input) or kind is None or kind not in action.kinds:
            return
        if not self.may_act:
            self.notify(self.settings.explain_disabled(is_locked=self.locked), severity="warning", markup=False)
            return
        targets = self._targets()
        if targets:
            self.push_screen(Dialog(action, kind, targets, self.settings.cluster, self.jobs, self.settings.plain))

    def _on_job_output(self, job: Job) -> None:
        if isinstance(self.screen, Dialog):
            self.screen.refresh_output(job)
        elif job.code is not None:
            succeeded = job.code == 0
            message = flat(job.lines[-1]) if job.lines else f"exit code {job.code}"
            severity: SeverityLevel = "information" if succeeded else "error"
            self.notify(message, title=" ".join(job.arguments[:2]), severity=severity, markup=False)

    async def on_unmount(self) -> None:
        await self.jobs.close()
