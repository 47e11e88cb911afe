"""Prints tables as aligned columns. In a pipe nothing is wrapped or dropped.

On a terminal, trailing columns that do not fit are dropped (never the first two), and a final text column is wrapped.
"""

import sys
from collections.abc import Collection, Sequence

from infctl.cli import io
from infctl.view.documents.columns import Column
from infctl.view.printable import flat
from infctl.view.tones import Tone, tone_of
from infctl.view.wrap import goes_below, wrap_beside

_GAP = "   "
_STYLE = {Tone.GOOD: "green", Tone.WARN: "yellow", Tone.BAD: "red"}


def print_table(columns: Sequence[Column], rows: Sequence[Sequence[str]], *, headers: bool) -> None:
    right = frozenset(i for i, c in enumerate(columns) if c.right)
    print_cells([c.title for c in columns], rows, headers=headers, right=right, flex=bool(columns and columns[-1].flex))


def print_cells(
    titles: Sequence[str],
    rows: Sequence[Sequence[str]],
    *,
    headers: bool,
    right: Collection[int] = (),
    flex: bool = False,
    least: Sequence[int] = (),
) -> list[int]:
    """Print rows and return the column widths. `right` lists right-aligned columns; `flex` wraps the last one.

    `least` gives minimum widths, to line up with rows printed earlier.
    """
    rows = [[text if text.isprintable() else flat(text) for text in row] for row in rows]
    printed_rows = [titles, *rows] if headers else rows
    if not printed_rows:
        return list(least)
    width = io.width()
    min_widths = least or [0] * len(titles)
    widths = [max(min_widths[i], *(len(row[i]) for row in printed_rows)) for i in range(len(titles))]
    fixed = widths[:-1] if flex else widths
    column_count = _count_fitting_columns(fixed, width)
    wraps_last = flex and column_count == len(fixed)
    below = wraps_last and goes_below(sum(fixed) + len(_GAP) * column_count, [row[-1] for row in rows], width)
    colour = io.wants_colour(sys.stdout)
    for index, row in enumerate(printed_rows):
        is_title = headers and index == 0
        cells = [row[i].rjust(widths[i]) if i in right else row[i].ljust(widths[i]) for i in range(column_count)]
        lines = [_GAP.join(cells).rstrip()]
        if wraps_last:
            lines = wrap_beside(_GAP.join([*cells, ""]), row[-1], width, below=below and not is_title)
        for line in lines:
            if colour:
                line = io.paint(line, "bold") if is_title else _colour_state(line, row)
            io.out(line)
    return widths


def _count_fitting_columns(widths: list[int], limit: int) -> int:
    """Return how many columns fit into `limit`. 0 means unlimited."""
    if not limit:
        return len(widths)
    used = 0
    for i, width in enumerate(widths):
        used += width + (len(_GAP) if i else 0)
        if used > limit and i >= 2:
            return i
    return len(widths)


def _colour_state(line: str, row: Sequence[str]) -> str:
    state = row[1] if len(row) > 1 else ""
    style = _STYLE.get(tone_of(state), "")
    if not style:
        return line
    start = line.find(state, len(row[0]))
    return line if start < 0 else line[:start] + io.paint(state, style) + line[start + len(state) :]
