"""The SVG chart of a drill run: events, token rate and one bar per request. Time 0 is the first fault."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from html import escape

from infctl.view.drill.report import DrillAnswerView, DrillMarkView, DrillReportView

WIDTH = 960.0
LEFT = 52.0
RIGHT = 12.0
_LETTER = 6.1  # upper estimate of the width of an 11 px character
_ROW = 16
_RATE = 84
_AXIS = 20
_GAP = 26
_MAX_LANES = 340.0
_MAX_STEPS = 160
_QUIET = ("traffic flows", "every group is ready", "taken back")


@dataclass(frozen=True, slots=True)
class Scale:
    """Maps seconds from `first` to `last` onto the chart's width. Axis labels are relative to `zero`."""

    first: float
    last: float
    zero: float = 0.0

    def x(self, seconds: float) -> float:
        inside = min(max(seconds, self.first), self.last)
        return LEFT + (inside - self.first) / (self.last - self.first) * (WIDTH - LEFT - RIGHT)

    def steps(self) -> list[float]:
        """Return the tick positions in seconds relative to `zero`."""
        step = round_step(self.last - self.first, 10)
        first = -(-(self.first - self.zero) // step) * step
        return [first + n * step for n in range(int((self.last - self.zero - first) / step) + 1)]


def round_step(span: float, most: int) -> float:
    """Return the smallest of 1, 2, 5, 10 … that divides `span` into at most `most` steps."""
    step = 1.0
    turn = 0
    while span / step > most:
        step *= (2.0, 2.5, 2.0)[turn % 3]
        turn += 1
    return step


def rows(places: Sequence[tuple[float, str]]) -> list[tuple[int, bool]]:
    """Place labels without overlap; return each one's row and whether it goes left of its line."""
    taken: list[list[tuple[float, float]]] = []
    found = []
    for x, text in places:
        width = len(text) * _LETTER + 10
        before = x + width > WIDTH
        span = (x - width, x) if before else (x, x + width)
        row = next(
            (n for n, spans in enumerate(taken) if all(span[1] <= a or span[0] >= b for a, b in spans)), len(taken)
        )
        if row == len(taken):
            taken.append([])
        taken[row].append(span)
        found.append((row, before))
    return found


def chart(report: DrillReportView) -> str:
    """Render the chart, or "" if the run made no requests."""
    status = report.status
    if not status.answers:
        return ""
    end = max([answer.end_seconds for answer in status.answers] + [mark.at_seconds for mark in status.marks])
    struck = [mark.at_seconds for mark in status.marks if not _quiet(mark)]
    begin = min(answer.at_seconds for answer in status.answers)
    scale = Scale(begin, max(end, begin + 1.0), min(struck, default=begin))
    marks = [mark for mark in status.marks if mark.at_seconds >= scale.first]
    placed = rows([(scale.x(mark.at_seconds), mark.what) for mark in marks])
    top = (max((row for row, _ in placed), default=-1) + 1) * _ROW + 8
    lanes_at = top + _RATE + _GAP
    lane = min(11.0, _MAX_LANES / len(status.answers))
    bottom = lanes_at + lane * len(status.answers) + 6
    parts = [_axis(scale, top, bottom), _rate(report, scale, top)]
    parts += [_lane(answer, scale, lanes_at + n * lane, lane) for n, answer in enumerate(status.answers)]
    parts += [_line(mark, scale, row, bottom) for mark, (row, _) in zip(marks, placed, strict=True)]
    parts += [_mark_label(mark, scale, row, before) for mark, (row, before) in zip(marks, placed, strict=True)]
    shown = len(status.answers)
    named = "requests" if shown == status.requests else f"{shown} of {status.requests} requests"
    parts += [_label(top + 10, "tokens per second"), _label(lanes_at - 7, named)]
    height = bottom + _AXIS
    name = escape(f"{report.spec.title}: tokens and requests over time")
    return f'<svg viewBox="0 0 {WIDTH:g} {height:.0f}" role="img" aria-label="{name}">{"".join(parts)}</svg>'


def _quiet(mark: DrillMarkView) -> bool:
    """Return whether the mark is informational, not a fault."""
    return mark.what.startswith(_QUIET)


def _axis(scale: Scale, top: float, bottom: float) -> str:
    lines = []
    for step in scale.steps():
        x = scale.x(scale.zero + step)
        lines.append(f'<line class="grid" x1="{x:.1f}" x2="{x:.1f}" y1="{top:.0f}" y2="{bottom:.0f}"/>')
        lines.append(f'<text class="tick" x="{x:.1f}" y="{bottom + 14:.0f}" text-anchor="middle">{step:g} s</text>')
    return "".join(lines)


def _label(y: float, text: str) -> str:
    return f'<text class="name" x="{LEFT:g}" y="{y:.0f}">{text}</text>'


def _rate(report: DrillReportView, scale: Scale, top: float) -> str:
    """Draw the total token rate as a step chart."""
    told = report.status.tokens
    merged = -(-len(told) // _MAX_STEPS) or 1
    every = report.status.every_seconds * merged
    counts = [sum(told[n : n + merged]) for n in range(0, len(told), merged)]
    rate = [count / every for count in counts]
    highest = max(rate, default=0.0)
    if not highest:
        return ""
    step = round_step(highest, 2)
    most = -(-highest // step) * step
    base = top + _RATE
    area = _RATE - 18

    def y(value: float) -> float:
        return base - value / most * area

    points = [f"{scale.x(scale.first):.1f},{base:.1f}"]
    for n, value in enumerate(rate):
        start = n * every
        end = (n + 1) * every
        if end > scale.first:
            points += [f"{scale.x(start):.1f},{y(value):.1f}", f"{scale.x(end):.1f},{y(value):.1f}"]
    points.append(f"{scale.x(len(rate) * every):.1f},{base:.1f}")
    ticks = "".join(
        f'<text class="tick" x="{LEFT - 6:g}" y="{y(value) + 4:.1f}" text-anchor="end">{value:g}</text>'
        f'<line class="grid" x1="{LEFT:g}" x2="{WIDTH - RIGHT:g}" y1="{y(value):.1f}" y2="{y(value):.1f}"/>'
        for value in (0.0, most)
    )
    return f'{ticks}<polygon class="rate" points="{" ".join(points)}"/>'


def _lane(answer: DrillAnswerView, scale: Scale, y: float, height: float) -> str:
    """Draw one request: its wait for the first token, its output and any pauses."""
    thick = height * 0.62 if height >= 3.0 else height  # thin bars merge into an area
    first = answer.first_token_at_seconds
    kind = "bad" if answer.wrong else "moved" if answer.moved or answer.came_back else "stream"
    parts = [_bar("wait", answer.at_seconds, first if first is not None else answer.end_seconds, scale, y, thick)]
    if first is not None:
        parts.append(_bar(kind, first, answer.end_seconds, scale, y, thick))
    parts += [_bar("pause", start, end, scale, y, thick) for start, end in answer.pauses]
    if answer.ended in ("cut", "error", "refused", "left"):
        word = "bad" if answer.ended in ("cut", "error") else "left"
        x = scale.x(answer.end_seconds)
        parts.append(f'<rect class="{word}" x="{x - 1.5:.1f}" y="{y:.1f}" width="3" height="{thick:.1f}"/>')
    said = f"request {answer.number}: {answer.ended} {answer.type or ''}".strip() + f", {answer.tokens} tokens"
    said += ", differs from the reference run" if answer.wrong else ""
    said += ", migrated to another group" if answer.moved else ""
    said += f", reconnected {answer.came_back} times" if answer.came_back else ""
    return f"<g><title>{escape(said)}</title>{''.join(parts)}</g>"


def _bar(kind: str, start: float, end: float, scale: Scale, y: float, thick: float) -> str:
    x = scale.x(start)
    width = scale.x(end) - scale.x(start)
    return f'<rect class="{kind}" x="{x:.1f}" y="{y:.1f}" width="{max(0.5, width):.1f}" height="{thick:.1f}"/>'


def _line(mark: DrillMarkView, scale: Scale, row: int, bottom: float) -> str:
    x = scale.x(mark.at_seconds)
    kind = "quiet" if _quiet(mark) else "fault"
    return f'<line class="{kind}" x1="{x:.1f}" x2="{x:.1f}" y1="{row * _ROW + 3}" y2="{bottom:.0f}"/>'


def _mark_label(mark: DrillMarkView, scale: Scale, row: int, before: bool) -> str:
    """Draw a mark's label; labels are drawn last so that no line crosses them."""
    x = scale.x(mark.at_seconds)
    kind = "quiet" if _quiet(mark) else "fault"
    at, anchor = (x - 5, "end") if before else (x + 5, "start")
    text = escape(mark.what)
    return f'<text class="mark {kind}" x="{at:.1f}" y="{row * _ROW + 12}" text-anchor="{anchor}">{text}</text>'
