"""Renders a page as wrapped lines of styled text; the front end maps styles to colours.

Invariant: no information is conveyed by style alone, and control characters in untrusted text are escaped.
"""

from collections.abc import Iterator, Sequence

from infctl.view.describe.page import Page, Table
from infctl.view.printable import flat
from infctl.view.tones import Tone
from infctl.view.wrap import goes_below, hang, wrap_beside

# text and its style: "", bold, dim, red, green, yellow or cyan
Span = tuple[str, str]
Line = tuple[Span, ...]
STYLES = {Tone.GOOD: "green", Tone.PLAIN: "bold", Tone.WARN: "yellow", Tone.BAD: "red"}
_GAP = "   "
_EMPTY: Line = ()


def page_lines(page: Page, width: int) -> Iterator[Line]:
    """Render the page; a `width` of 0 disables wrapping."""
    address = flat(page.address)
    state = flat(page.state)
    head = f"{address}  {state}"
    first, *rest = hang(head, f": {flat(page.why)}" if page.why else "", "  ", width)
    if first.startswith(head):
        yield (address, "bold"), ("  ", ""), (state, STYLES[page.tone]), (first[len(head) :], "")
    else:
        yield ((first, "bold"),)
    yield from _style_lines(rest)
    facts = [(flat(label), flat(text)) for label, text in page.facts]
    label_width = max((len(label) for label, _ in facts), default=0)
    for label, text in facts:
        yield from _style_lines(hang(f"  {label.ljust(label_width)}  ", text, " " * (label_width + 4), width))
    for table in page.tables:
        yield from _table_lines(table, width)
    yield from _event_lines(page, width)
    if page.next or page.tone is Tone.GOOD:
        yield from _title_lines("Next")
        if not page.next:
            yield (("  no action needed", ""),)
        for step in page.next:
            yield from _style_lines(hang("  - ", flat(step.text), "    ", width))
            if step.command:
                yield ("    $ ", ""), (flat(step.command), "cyan")


def _style_lines(lines: Sequence[str], style: str = "") -> Iterator[Line]:
    for line in lines:
        yield ((line, style),)


def _title_lines(text: str) -> Iterator[Line]:
    yield _EMPTY
    yield ((text, "bold"),)


def _event_lines(page: Page, width: int) -> Iterator[Line]:
    if not page.events:
        if page.eventful:
            yield from _title_lines("Events")
            yield (("  no recent events", ""),)
        return
    earlier = f"; {page.earlier} earlier events not shown" if page.earlier else ""
    yield from _title_lines(
        f"Events, oldest first ({page.zone}{earlier})" if page.zone else f"Events, oldest first{earlier}"
    )
    rows = [(flat(e.at), e.age, flat(e.kind), flat(e.text)) for e in page.events]
    time_width, age_width, kind_width = (max(len(row[i]) for row in rows) for i in range(3))
    below = goes_below(time_width + age_width + kind_width + 8, [row[3] for row in rows], width)
    for row in rows:
        head = f"  {row[0].ljust(time_width)}  {row[1].rjust(age_width)}  {row[2].ljust(kind_width)}  "
        yield from _style_lines(wrap_beside(head, row[3], width, below=below))


def _table_lines(table: Table, width: int) -> Iterator[Line]:
    yield from _title_lines(table.title)
    rows = [table.heads, *(tuple(flat(cell) for cell in row) for row in table.rows)]
    widths = [max(len(row[i]) for row in rows) for i in range(len(table.heads))]
    last = len(table.heads) - 1
    below = goes_below(sum(widths[:last]) + len(_GAP) * last + 2, [row[last] for row in rows], width)
    for row_index, row in enumerate(rows):
        cells = [
            cell.rjust(cell_width) if i in table.right else cell.ljust(cell_width)
            for i, (cell, cell_width) in enumerate(zip(row, widths, strict=True))
        ]
        head = "  " + "".join(f"{cell}{_GAP}" for cell in cells[:last])
        text = cells[last].rstrip()
        if below and row_index == 0 and len(head) + len(text) > width:
            text = ""  # the column is printed below each row, and its header does not fit
        yield from _style_lines(
            wrap_beside(head, text, width, below=below and row_index > 0), "" if row_index else "dim"
        )
