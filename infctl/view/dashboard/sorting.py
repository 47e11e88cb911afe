"""Sorting and filtering of dashboard rows.

Tables often have 20,000 rows and are sorted interactively, so per-row work avoids extra function calls.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from datetime import datetime
from operator import itemgetter
from typing import Any

from infctl.view.dashboard.row import Row
from infctl.view.documents.columns import Column

_NUMERIC = frozenset("0123456789+-.")


@dataclass(frozen=True, slots=True)
class SortOrder:
    """`column` is a column title. Empty keeps the default order: by name, or newest first for events."""

    column: str = ""
    descending: bool = False


@dataclass(frozen=True, slots=True)
class RowFilter:
    """A case-insensitive filter: a row must contain every word and no `!word`."""

    words: tuple[str, ...] = ()
    excluded: tuple[str, ...] = ()

    @classmethod
    def of(cls, text: str) -> RowFilter:
        words = text.lower().split()
        without = tuple(word[1:] for word in words if word.startswith("!") and len(word) > 1)
        return cls(tuple(word for word in words if not word.startswith("!")), without)

    def apply(self, rows: Sequence[Row]) -> Sequence[Row]:
        for word in self.words:
            rows = [row for row in rows if word in row.text]
        for word in self.excluded:
            rows = [row for row in rows if word not in row.text]
        return rows


def arrange(
    rows: Sequence[Row], columns: Sequence[Column], order: SortOrder, row_filter: RowFilter, now: datetime
) -> Sequence[Row]:
    """Filter and sort rows (stable). Numbers precede text; unknown values come last in either direction."""
    rows = row_filter.apply(rows)
    column = next((column for column in columns if column.title == order.column and column.sorts), None)
    if column is None:
        return rows[::-1] if order.descending else rows
    sort_key = column.sort_by or _text_key(column, now)
    numbers: list[tuple[Any, Row]] = []
    texts: list[tuple[Any, Row]] = []
    unknown: list[Row] = []
    for row in rows:
        key = sort_key(row.of)
        if key is None or key == "":
            unknown.append(row)
        elif isinstance(key, str):
            texts.append((key, row))
        else:
            numbers.append((key, row))
    for keyed_rows in (numbers, texts):
        keyed_rows.sort(key=itemgetter(0), reverse=order.descending)
    known = (*texts, *numbers) if order.descending else (*numbers, *texts)
    return [*(row for _, row in known), *unknown]


def _text_key(column: Column, now: datetime) -> Callable[[Any], float | str | None]:
    """Return a sort key based on the cell's text."""

    def sort_key(document: Any) -> float | str | None:
        text = column.cell(document, now)
        if text in ("", "-"):
            return None
        if text[0] in _NUMERIC and text[-1] in _NUMERIC:
            try:
                return float(text)
            except ValueError:
                pass
        return text

    return sort_key
