"""The SVG chart of a drill run: events, token rate and one bar per request. Time 0 is the first fault."""

from collections.abc import Sequence
from dataclasses import dataclass
from html import escape

from infctl.view.drill.report import DrillAnswerView, DrillMarkView, DrillReportView

WIDTH = 960.0
LEFT = 52.0
RIGHT = 12.0
_LETTER_WIDTH = 6.1  # upper estimate of the width of an 11 px character
_ROW_HEIGHT = 16
_RATE_HEIGHT = 84
_AXIS_HEIGHT = 20
_GAP = 26
_MAX_LANES = 340.0
_MAX_STEPS = 160
_INFO_MARKS = ("traffic flows", "every group is ready", "taken back")


@dataclass(frozen=True, slots=True)
class Scale:
    """Maps seconds from `first` to `last` onto the chart's width. Axis labels are relative to `zero`."""

    first: float
    last: float
    zero: float = 0.0

    def x(self, seconds: float) -> float:
        clamped = min(max(seconds, self.first), self.last)
        return LEFT + (clamped - self.first) / (self.last - self.first) * (WIDTH - LEFT - RIGHT)

    def steps(self) -> list[float]:
        """Return the tick positions in seconds relative to `zero`."""
        step = round_step(self.last - self.first, 10)
        first = -(-(self.first - self.zero) // step) * step
        return [first + n * step for n in range(int((self.last - self.zero - first) / step) + 1)]


def round_step(span: float, max_steps: int) -> float:
    """Return the smallest of 1, 2, 5, 10 … that divides `span` into at most `max_steps` steps."""
    step = 1.0
    index = 0
    while span / step > max_steps:
        step *= (2.0, 2.5, 2.0)[index % 3]
        index += 1
    return step


def place_labels(labels: Sequence[tuple[float, str]]) -> list[tuple[int, bool]]:
    """Place labels without overlap; return each one's row and whether it goes left of its line."""
    spans_by_row: list[list[tuple[float, float]]] = []
    positions = []
    for x, text in labels:
        width = len(text) * _LETTER_WIDTH + 10
        is_left = x + width > WIDTH
        span = (x - width, x) if is_left else (x, x + width)
        row = next(
            (n for n, spans in enumerate(spans_by_row) if all(span[1] <= a or span[0] >= b for a, b in spans)),
            len(spans_by_row),
        )
        if row == len(spans_by_row):
            spans_by_row.append([])
        spans_by_row[row].append(span)
        positions.append((row, is_left))
    return positions


def chart(report: DrillReportView) -> str:
    """Render the chart, or "" if the run made no requests."""
    status = report.status
    if not status.answers:
        return ""
    end = max([answer.end_seconds for answer in status.answers] + [mark.at_seconds for mark in status.marks])
    fault_times = [mark.at_seconds for mark in status.marks if not _is_informational(mark)]
    begin = min(answer.at_seconds for answer in status.answers)
    scale = Scale(begin, max(end, begin + 1.0), min(fault_times, default=begin))
    marks = [mark for mark in status.marks if mark.at_seconds >= scale.first]
    placed = place_labels([(scale.x(mark.at_seconds), mark.what) for mark in marks])
    top = (max((row for row, _ in placed), default=-1) + 1) * _ROW_HEIGHT + 8
    lanes_at = top + _RATE_HEIGHT + _GAP
    lane = min(11.0, _MAX_LANES / len(status.answers))
    bottom = lanes_at + lane * len(status.answers) + 6
    parts = [_draw_axis(scale, top, bottom), _draw_rate(report, scale, top)]
    parts += [_draw_lane(answer, scale, lanes_at + n * lane, lane) for n, answer in enumerate(status.answers)]
    parts += [_draw_mark_line(mark, scale, row, bottom) for mark, (row, _) in zip(marks, placed, strict=True)]
    parts += [_draw_mark_label(mark, scale, row, is_left) for mark, (row, is_left) in zip(marks, placed, strict=True)]
    lane_count = len(status.answers)
    caption = "requests" if lane_count == status.requests else f"{lane_count} of {status.requests} requests"
    parts += [_draw_label(top + 10, "tokens per second"), _draw_label(lanes_at - 7, caption)]
    height = bottom + _AXIS_HEIGHT
    name = escape(f"{report.spec.title}: tokens and requests over time")
    return f'<svg viewBox="0 0 {WIDTH:g} {height:.0f}" role="img" aria-label="{name}">{"".join(parts)}</svg>'


def _is_informational(mark: DrillMarkView) -> bool:
    """Return whether the mark is informational, not a fault."""
    return mark.what.startswith(_INFO_MARKS)


def _draw_axis(scale: Scale, top: float, bottom: float) -> str:
    lines = []
    for step in scale.steps():
        x = scale.x(scale.zero + step)
        lines.append(f'<line class="grid" x1="{x:.1f}" x2="{x:.1f}" y1="{top:.0f}" y2="{bottom:.0f}"/>')
        lines.append(f'<text class="tick" x="{x:.1f}" y="{bottom + 14:.0f}" text-anchor="middle">{step:g} s</text>')
    return "".join(lines)


def _draw_label(y: float, text: str) -> str:
    return f'<text class="name" x="{LEFT:g}" y="{y:.0f}">{text}</text>'


def _draw_rate(report: DrillReportView, scale: Scale, top: float) -> str:
    """Draw the total token rate as a step chart."""
    tokens = report.status.tokens
    bucket_size = -(-len(tokens) // _MAX_STEPS) or 1
    bucket_seconds = report.status.every_seconds * bucket_size
    counts = [sum(tokens[n : n + bucket_size]) for n in range(0, len(tokens), bucket_size)]
    rate = [count / bucket_seconds for count in counts]
    highest = max(rate, default=0.0)
    if not highest:
        return ""
    step = round_step(highest, 2)
    axis_max = -(-highest // step) * step
    base = top + _RATE_HEIGHT
    area = _RATE_HEIGHT - 18

    def y(value: float) -> float:
        return base - value / axis_max * area

    points = [f"{scale.x(scale.first):.1f},{base:.1f}"]
    for n, value in enumerate(rate):
        start = n * bucket_seconds
        end = (n + 1) * bucket_seconds
        if end > scale.first:
            points += [f"{scale.x(start):.1f},{y(value):.1f}", f"{scale.x(end):.1f},{y(value):.1f}"]
    points.append(f"{scale.x(len(rate) * bucket_seconds):.1f},{base:.1f}")
    ticks = "".join(
        f'<text class="tick" x="{LEFT - 6:g}" y="{y(value) + 4:.1f}" text-anchor="end">{value:g}</text>'
        f'<line class="grid" x1="{LEFT:g}" x2="{WIDTH - RIGHT:g}" y1="{y(value):.1f}" y2="{y(value):.1f}"/>'
        for value in (0.0, axis_max)
    )
    return f'{ticks}<polygon class="rate" points="{" ".join(points)}"/>'


def _draw_lane(answer: DrillAnswerView, scale: Scale, y: float, height: float) -> str:
    """Draw one request: its wait for the first token, its output and any pauses."""
    thickness = height * 0.62 if height >= 3.0 else height  # thin bars merge into an area
    first = answer.first_token_at_seconds
    kind = "moved" if answer.moved or answer.came_back else "stream"
    if answer.wrong:
        kind = "bad"
    parts = [
        _draw_bar("wait", answer.at_seconds, first if first is not None else answer.end_seconds, scale, y, thickness)
    ]
    if first is not None:
        parts.append(_draw_bar(kind, first, answer.end_seconds, scale, y, thickness))
    parts += [_draw_bar("pause", start, end, scale, y, thickness) for start, end in answer.pauses]
    if answer.ended in ("cut", "error", "refused", "left"):
        css_class = "bad" if answer.ended in ("cut", "error") else "left"
        x = scale.x(answer.end_seconds)
        parts.append(f'<rect class="{css_class}" x="{x - 1.5:.1f}" y="{y:.1f}" width="3" height="{thickness:.1f}"/>')
    tooltip = f"request {answer.number}: {answer.ended} {answer.type or ''}".strip() + f", {answer.tokens} tokens"
    tooltip += ", differs from the reference run" if answer.wrong else ""
    tooltip += ", migrated to another group" if answer.moved else ""
    tooltip += f", reconnected {answer.came_back} times" if answer.came_back else ""
    return f"<g><title>{escape(tooltip)}</title>{''.join(parts)}</g>"


def _draw_bar(kind: str, start: float, end: float, scale: Scale, y: float, thickness: float) -> str:
    x = scale.x(start)
    width = scale.x(end) - scale.x(start)
    return f'<rect class="{kind}" x="{x:.1f}" y="{y:.1f}" width="{max(0.5, width):.1f}" height="{thickness:.1f}"/>'


def _draw_mark_line(mark: DrillMarkView, scale: Scale, row: int, bottom: float) -> str:
    x = scale.x(mark.at_seconds)
    kind = "quiet" if _is_informational(mark) else "fault"
    return f'<line class="{kind}" x1="{x:.1f}" x2="{x:.1f}" y1="{row * _ROW_HEIGHT + 3}" y2="{bottom:.0f}"/>'


def _draw_mark_label(mark: DrillMarkView, scale: Scale, row: int, is_left: bool) -> str:
    """Draw a mark's label; labels are drawn last so that no line crosses them."""
    x = scale.x(mark.at_seconds)
    kind = "quiet" if _is_informational(mark) else "fault"
    text_x = x - 5 if is_left else x + 5
    anchor = "end" if is_left else "start"
    text = escape(mark.what)
    return (
        f'<text class="mark {kind}" x="{text_x:.1f}" y="{row * _ROW_HEIGHT + 12}" text-anchor="{anchor}">{text}</text>'
    )
