"""Draws the agents' steps a second through a crash, as an SVG with one line for each router."""

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from html import escape

WIDTH = 760
HEIGHT = 360
LEFT = 64  # this and the next three are the edges of the plotted area
RIGHT = WIDTH - 20
TOP = 64
BOTTOM = HEIGHT - 52
TICK_SECONDS = 20
# The background is transparent, so each colour has a contrast of over 3.5 with both white and black.
GREY = "#767c85"
COLOURS = ("#2f81f7", "#d1620a")


@dataclass(frozen=True)
class Line:
    """`rates` has the steps a second by time, in order. That and `back`, the replica's return, count from the crash."""

    name: str
    rates: dict[int, float]
    back: float


@dataclass(frozen=True)
class _Scale:
    start: float
    end: float
    max_rate: int

    def x(self, seconds: float) -> float:
        return round(LEFT + (RIGHT - LEFT) * (seconds - self.start) / (self.end - self.start), 1)

    def y(self, rate: float) -> float:
        return round(BOTTOM - (BOTTOM - TOP) * rate / self.max_rate, 1)


def draw_plot(lines: Sequence[Line], title: str, rate_label: str) -> str:
    times = [seconds for line in lines for seconds in (*line.rates, line.back)]
    highest_rate = max(rate for line in lines for rate in line.rates.values())
    scale = _Scale(min(times), max(times), math.floor(highest_rate) + 1)
    elements = [
        f'<svg xmlns="http://www.w3.org/2000/svg" width="{WIDTH}" height="{HEIGHT}" viewBox="0 0 {WIDTH} {HEIGHT}"'
        ' font-family="sans-serif" font-size="14">',
        f"<title>{escape(title)}</title>",
        _draw_text(LEFT, 20, title, anchor="start"),
        *_draw_axes(scale, rate_label),
        _draw_event(scale.x(0), GREY),
        _draw_text(scale.x(0), TOP - 10, "crash"),
        _draw_text(scale.x(lines[0].back), TOP - 10, "the replica is back"),
    ]
    for line, colour in zip(lines, COLOURS, strict=True):
        points = " ".join(f"{scale.x(seconds)},{scale.y(rate)}" for seconds, rate in line.rates.items())
        elements.append(_draw_event(scale.x(line.back), colour))
        elements.append(f'<polyline points="{points}" fill="none" stroke="{colour}" stroke-width="2.5"/>')
        last_rates = list(line.rates.values())[-len(line.rates) // 6 :]  # about as wide as the name
        elements.append(_draw_text(RIGHT, scale.y(max(last_rates)) - 10, line.name, anchor="end", colour=colour))
    return "\n".join([*elements, "</svg>\n"])


def _draw_axes(scale: _Scale, rate_label: str) -> Iterator[str]:
    for rate in range(scale.max_rate + 1):
        y = scale.y(rate)
        opacity = 0.25 if rate else 1
        yield f'<line x1="{LEFT}" y1="{y}" x2="{RIGHT}" y2="{y}" stroke="{GREY}" stroke-opacity="{opacity}"/>'
        yield _draw_text(LEFT - 10, y + 5, str(rate), anchor="end")
    first_tick = math.ceil(scale.start / TICK_SECONDS) * TICK_SECONDS
    for seconds in range(first_tick, math.floor(scale.end) + 1, TICK_SECONDS):
        yield _draw_text(scale.x(seconds), BOTTOM + 20, str(seconds))
    yield _draw_text((LEFT + RIGHT) / 2, HEIGHT - 8, "Seconds since the crash")
    yield f'<g transform="translate(20 {(TOP + BOTTOM) / 2}) rotate(-90)">{_draw_text(0, 0, rate_label)}</g>'


def _draw_event(x: float, colour: str) -> str:
    return f'<line x1="{x}" y1="{TOP - 4}" x2="{x}" y2="{BOTTOM}" stroke="{colour}" stroke-dasharray="4 4"/>'


def _draw_text(x: float, y: float, text: str, *, anchor: str = "middle", colour: str = GREY) -> str:
    return f'<text x="{x:g}" y="{y:g}" text-anchor="{anchor}" fill="{colour}">{escape(text)}</text>'
