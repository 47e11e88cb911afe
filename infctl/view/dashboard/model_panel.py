"""The overview's six large plots of one model, each in a frame with its figures, times and marks."""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from datetime import datetime
from itertools import batched, groupby

from infctl.store.usage_sums import MINUTE
from infctl.view.dashboard.last_hour import FAULT, METRICS, MINUTES, REQUESTS, ROLLOUT, LastHour, Mark, Metric
from infctl.view.dashboard.plots import draw_plot, find_column
from infctl.view.describe.render import Line, Span
from infctl.view.printable import flat

PLOTS_ACROSS = 3
MIN_HEIGHT = 7  # a heading, and two frames around one line each
MIN_WIDTH = 48  # each frame holds its title
ROOMY_HEIGHT = 15  # from here on, the marks are listed on a line of their own
CURSOR = "^"
_MARK_STYLES = {FAULT: "red", ROLLOUT: "yellow", CURSOR: "bold"}
_PADDED_WIDTH = len(" Requests/min 1.2k ─ max 1.2k ")
_CLOCK_WIDTH = len("09:30")


def name_model(model: str) -> str:
    return flat(model) or "all models"


def format_minute(time_ms: float, now: datetime) -> str:
    return f"{datetime.fromtimestamp(time_ms / 1000, now.tzinfo):%H:%M}"


@dataclass(frozen=True, slots=True)
class ModelPanel:
    """`minute_ms` is the minute that the user has selected, if any. `now` gives the time zone."""

    hour: LastHour
    model: str
    minute_ms: int | None
    now: datetime

    def lines(self, width: int, height: int) -> list[Line]:
        """Return `height` lines, or none if the plots do not fit."""
        if height < MIN_HEIGHT or width < MIN_WIDTH:
            return []
        heading = self._format_heading()
        marks = self._format_marks()
        texts = [heading, marks] if height >= ROOMY_HEIGHT else [(*heading, ("  ", ""), *marks)]
        lines = [_cut(((" ", ""), *text), width) for text in texts]
        rows = list(batched(METRICS, PLOTS_ACROSS, strict=True))
        for metrics, frame_height in zip(rows, _divide(height - len(lines), len(rows)), strict=True):
            widths = _divide(width, PLOTS_ACROSS)
            frames = [self._draw(metric, across, frame_height) for metric, across in zip(metrics, widths, strict=True)]
            lines += [sum(parts, ()) for parts in zip(*frames, strict=True)]
        return lines

    @property
    def _index(self) -> int:
        return self.hour.find_index(self.minute_ms)

    def _format_heading(self) -> Line:
        name = name_model(self.model), "bold"
        minute = format_minute(self.hour.minutes[self._index], self.now)
        if self.minute_ms is not None:
            return name, (f" at {minute}", "bold")
        if not any(self.hour.measure(self.model, REQUESTS)):
            return name, (" had no requests in the last hour", "dim")
        return name, (f" at {minute}", "dim")

    def _format_marks(self) -> Line:
        """List the marks of the selected minute, or else all."""
        spans: list[Span] = []
        for mark in self.hour.list_marks(self.model):
            if self.minute_ms in (None, mark.minute_ms):
                text = f" {format_minute(mark.minute_ms, self.now)} {mark.text}  "
                spans += [(mark.letter, _MARK_STYLES[mark.letter]), (text, "")]
        return tuple(spans) or (("no faults or rollouts", "dim"),)

    def _draw(self, metric: Metric, width: int, height: int) -> list[Line]:
        inside = width - 2
        values = self.hour.measure(self.model, metric)
        signs = self._place_signs(self.hour.list_marks(self.model), inside)
        lines = [_draw_title(metric, values[self._index], max(filter(None, values), default=None), inside)]
        for text in draw_plot(values, inside, height - 2, metric.least_top):
            cells = [(character, metric.style) for character in text]
            for column, sign in signs.items():
                if text[column] == " ":
                    cells[column] = "│" if sign == CURSOR else "┊", _MARK_STYLES[sign]
            lines.append((("│", "dim"), *_join(cells), ("│", "dim")))
        return [*lines, (("╰", "dim"), *self._draw_axis(signs, inside), ("╯", "dim"))]

    def _place_signs(self, marks: Sequence[Mark], width: int) -> dict[int, str]:
        """Return a sign for some columns. The cursor covers a fault, and a fault covers a rollout."""
        signs = [(mark.minute_ms, letter) for letter in (ROLLOUT, FAULT) for mark in marks if mark.letter == letter]
        if self.minute_ms is not None:
            signs.append((self.minute_ms, CURSOR))
        return {find_column(self.hour.find_index(start), MINUTES, width): sign for start, sign in signs}

    def _draw_axis(self, signs: dict[int, str], width: int) -> Line:
        """Write round times where no sign is in the way, each centred on its minute."""
        cells = [(signs[x], _MARK_STYLES[signs[x]]) if x in signs else ("─", "dim") for x in range(width)]
        step_ms = (10 if width >= MINUTES else 15) * MINUTE
        for index, start in enumerate(self.hour.minutes):
            left = find_column(index, MINUTES, width) - _CLOCK_WIDTH // 2
            end = left + _CLOCK_WIDTH
            is_free = left >= 0 and end <= width and all(text == "─" for text, _ in cells[max(0, left - 1) : end + 1])
            if start % step_ms == 0 and is_free:
                cells[left:end] = [(character, "dim") for character in format_minute(start, self.now)]
        return _join(cells)


def _draw_title(metric: Metric, value: float | None, peak: float | None, width: int) -> Line:
    figure = metric.format(value)
    pad = " " if width >= _PADDED_WIDTH else ""
    left = _cut(((f"{pad}{metric.title}", metric.style), (f" {figure}{pad}", "bold")), width)
    free = width - sum(len(text) for text, _ in left)
    right = f"{pad}max {metric.format(peak)}{pad}"
    if not peak or len(right) >= free:
        right = ""
    return ("╭", "dim"), *left, (f"{right.rjust(free, '─')}╮", "dim")


def _divide(total: int, parts: int) -> list[int]:
    return [(total + parts - 1 - part) // parts for part in range(parts)]


def _join(cells: Iterable[Span]) -> Line:
    """Merge neighbours of the same style."""
    return tuple(("".join(text for text, _ in run), style) for style, run in groupby(cells, key=lambda cell: cell[1]))


def _cut(line: Line, width: int) -> Line:
    cells = [(character, style) for text, style in line for character in text[: width + 1]]
    is_too_long = any(character != " " for character, _ in cells[width:])
    return _join([*cells[: width - 1], ("…", "dim")] if is_too_long else cells[:width])
