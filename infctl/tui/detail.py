"""The detail view of one object: its description, explanation, YAML document or engine log."""

import asyncio
from collections import deque
from collections.abc import AsyncGenerator, Callable, Iterator
from dataclasses import replace
from datetime import datetime

lazy import yaml

from infctl.client.api.daemon import LaunchInfo
from infctl.client.connect import ClusterTarget
from infctl.client.query.details import fetch_launches, fetch_stream_info, follow_log
from infctl.client.query.explain import explain_stream
from infctl.client.query.logs import summarize_launch
from infctl.client.query.positions import update_positions
from infctl.domain.errors import InfctlError
from infctl.tui.mode import Mode
from infctl.view.dashboard.board import Board
from infctl.view.dashboard.history import MAX_SAMPLES, Series
from infctl.view.dashboard.plots import draw_sparkline
from infctl.view.describe.context import PageContext
from infctl.view.describe.page import Page
from infctl.view.describe.registry import DESCRIBE, SHOW_TOKENS
from infctl.view.describe.render import Line, page_lines
from infctl.view.explain import fault, pages, stream
from infctl.view.explain.wait_condition import exists
from infctl.view.kinds import Kind
from infctl.view.printable import flat
from infctl.view.state.snapshot import Snapshot
from infctl.view.streams.gateway_models import StreamInfo
from infctl.view.streams.report import page_of
from infctl.view.wrap import hang

MAX_LOG_LINES = 5000  # log lines
STREAM_POLL_SECONDS = 1.0
LAUNCH_POLL_SECONDS = 5.0
HISTORY_POLL_SECONDS = 5.0


class Detail:
    """Renders one object with `lines`; `follow_live_data` fetches live data from its gateway or daemon."""

    def __init__(self, kind: Kind, name: str, mode: Mode, target: ClusterTarget | None) -> None:
        self.kind = kind
        self.name = name
        self.mode = mode
        self._target = target
        self._stream_info: StreamInfo | None = None
        self._history_page: Page | None = None
        self._history_note = "reading the history" if target and (kind, mode) == (Kind.STREAM, Mode.WHY) else ""
        self._launches: list[LaunchInfo] = []
        self._log: deque[str] = deque(maxlen=MAX_LOG_LINES)
        self._last_lines: list[Line] = []

    def lines(self, board: Board, now: datetime, width: int, series: Series | None) -> list[Line]:
        """Render the object. A deleted object keeps its last rendering, with a notice."""
        if self.mode is Mode.LOG:
            return [((flat(text), ""),) for text in self._log] or [(("waiting for output", "dim"),)]
        if self._history_page is not None:
            return list(page_lines(self._history_page, width))
        if not exists(board.snapshot, self.kind, self.name):
            if self._history_note:
                return [((text, "yellow"),) for text in hang("", self._history_note, "", width)] + self._last_lines
            return [
                ((f"{self.kind.value}/{self.name} no longer exists; showing its last known state", "yellow"),),
                *self._last_lines,
            ]
        self._last_lines = list(self._render(board, now, width, series))
        return self._last_lines

    def _render(self, board: Board, now: datetime, width: int, series: Series | None) -> Iterator[Line]:
        context = PageContext(board.snapshot, now)
        if self.mode is Mode.DOCUMENT:
            yield from self._render_document(board)
            return
        yield from page_lines(self._build_page(context), width)
        if self._launches and self.mode is Mode.PAGE:
            yield ()
            yield (("Launches, newest first", "bold"),)
            yield from (
                ((text, ""),)
                for launch in self._launches
                for text in hang("  ", summarize_launch(launch), "    ", width)
            )
        if self.kind is Kind.GROUP and self.mode is Mode.PAGE and series is not None:
            yield ()
            yield (("Last two minutes", "bold"),)
            spark_width = min(MAX_SAMPLES, max(10, width - 34))
            for label, values, unit in (
                ("TTFT", series.ttft_ms, "ms"),
                ("ITL", series.itl_ms, "ms"),
                ("Tokens", series.rate, "/s"),
            ):
                newest = f"{values[-1]:.0f}{unit}" if values and (values[-1] or unit == "/s") else "-"
                sparkline = draw_sparkline((None,) * (MAX_SAMPLES - len(values)) + tuple(values), spark_width)
                yield (f"  {label:<16}{newest:>9}  ", ""), (sparkline, "cyan")

    def _build_page(self, context: PageContext) -> Page:
        if self.mode is Mode.WHY:
            if self.kind in (Kind.GROUP, Kind.ENDPOINT):
                return pages.endpoint(context, self.name).page
            if self.kind is Kind.NODE:
                return pages.node(context, self.name).page
            if self.kind is Kind.STREAM:
                return stream.stream(context, self.name).page
            if self.kind is Kind.EVENT and (fault_id := context.snapshot.events[self.name].fault_id):
                return fault.fault(context, fault_id).page
        record = context.snapshot.streams.get(self.name) if self.kind is Kind.STREAM else None
        if record is not None and self._stream_info is not None:
            return page_of(context, record, self._stream_info)
        return DESCRIBE[self.kind](context, self.name)

    def _render_document(self, board: Board) -> Iterator[Line]:
        if (row := board.find(self.kind, self.name)) is not None:
            text = yaml.safe_dump(row.document, sort_keys=False, allow_unicode=True)
            yield from (((flat(line), ""),) for line in text.splitlines())

    async def follow_live_data(
        self, snapshot: Callable[[], Snapshot], now: Callable[[], datetime]
    ) -> AsyncGenerator[None]:
        """Yield whenever new live data has arrived. Returns once there can be no more."""
        if self._target is None:
            if self.mode is Mode.LOG:
                self._log.append("logs are not available in a recording")
                yield
            return
        if self.mode is Mode.LOG:
            try:
                async for line in follow_log(snapshot(), self._target, self.name):
                    self._log.append(line)
                    yield
                self._log.append("-- the launch has ended")
            except InfctlError as error:
                self._log.append(f"-- {error.message}")
            yield
        while self.kind is Kind.STREAM and self.mode is Mode.WHY:
            was_running = self.name in snapshot().streams
            await self._explain_from_history(snapshot(), self._target, now())
            yield
            if self._history_page is not None and not was_running:
                return
            await asyncio.sleep(HISTORY_POLL_SECONDS)
        while self.kind in SHOW_TOKENS and self.mode is Mode.PAGE:
            if self.kind is Kind.STREAM:
                self._stream_info = await fetch_stream_info(snapshot(), self._target, self.name) or self._stream_info
            else:
                await update_positions(snapshot(), self._target)
            if self.kind is Kind.GROUP:
                self._launches = await fetch_launches(snapshot(), self._target, self.name) or self._launches
            yield
            await asyncio.sleep(STREAM_POLL_SECONDS if self.kind is Kind.STREAM else LAUNCH_POLL_SECONDS)

    async def _explain_from_history(self, snapshot: Snapshot, target: ClusterTarget, now: datetime) -> None:
        context = PageContext(replace(snapshot), now)  # a copy, which gets remembered events
        try:
            self._history_page = (await explain_stream(context, target, self.name)).page
        except InfctlError as error:
            self._history_note = flat(error.message)
