"""Plots in Braille dots, and usage bars.

Invariant: a peak is never lost. Where values share a column of dots, it shows the highest, and any value above 0 shows.
"""

import math
from functools import lru_cache

lazy from plotille import Canvas

DOTS_ACROSS = 2  # of one character
DOTS_DOWN = 4
NO_DOTS = "\N{BRAILLE PATTERN BLANK}"
FULL = "█"
EMPTY = "░"

type Values = tuple[float | None, ...]  # oldest first; None: unknown


@lru_cache(maxsize=1024)  # the screen is painted far more often than the values change
def draw_plot(values: Values, width: int, height: int, least_top: float = 0.0) -> tuple[str, ...]:
    """Return the lines of a filled plot. Its top is the highest value, or `least_top` if that is higher."""
    columns = width * DOTS_ACROSS
    rows = height * DOTS_DOWN
    top = max([least_top, *filter(None, values)])
    canvas = Canvas(width, height, xmax=columns, ymax=rows, no_color=True)
    for left in range(0, columns, DOTS_ACROSS):
        peaks = [_find_peak(values, left + offset, columns) for offset in range(DOTS_ACROSS)]
        heights = [math.ceil(peak / top * rows) if peak else 0 for peak in peaks]
        filled = min(heights) // DOTS_DOWN * DOTS_DOWN
        for y in range(0, filled, DOTS_DOWN):
            canvas.fill_char(left, y)
        for x, dots in enumerate(heights, left):
            if dots > filled:
                canvas.line(x, filled, x, dots - 1)
    return tuple(canvas.plot("\n").replace(NO_DOTS, " ").split("\n"))


def draw_sparkline(values: Values, width: int, least_top: float = 0.0) -> str:
    return draw_plot(values, width, 1, least_top)[0]


def _find_peak(values: Values, column: int, columns: int) -> float:
    first = column * len(values) // columns
    end = max(first + 1, (column + 1) * len(values) // columns)
    return max(filter(None, values[first:end]), default=0.0)


def find_column(index: int, count: int, width: int) -> int:
    """Return the character of a plot of `count` values that shows the one at `index`."""
    columns = width * DOTS_ACROSS
    last = ((index + 1) * columns - 1) // count
    first = min(last, math.ceil(index * columns / count))
    return (first + last) // 2 // DOTS_ACROSS


def bar(share: float, width: int) -> str:
    """Draw a usage bar such as `████░░░░`."""
    full = round(max(0.0, min(1.0, share)) * width)
    return FULL * full + EMPTY * (width - full)
