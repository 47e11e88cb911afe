"""A table widget for thousands of rows. It formats only visible rows and repaints only changed lines.

Columns never shrink while shown, so the layout is stable. The cursor follows its object when rows move.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from datetime import datetime
from typing import ClassVar

from rich.segment import Segment
from rich.style import Style
from textual.binding import Binding, BindingType
from textual.events import Click
from textual.geometry import Region, Size
from textual.message import Message
from textual.scroll_view import ScrollView
from textual.strip import Strip

from infctl.tui.lines import cell
from infctl.view.dashboard.row import Key, Row
from infctl.view.dashboard.sorting import SortOrder
from infctl.view.documents.build import Doc
from infctl.view.documents.columns import Column
from infctl.view.printable import flat
from infctl.view.tones import Tone, tone_of

GAP = 2
GUTTER = 2
MOST = 44  # maximum width of any column but the last
STATES = frozenset({"STATUS", "STATE"})
_CLASS = {Tone.GOOD: "grid--good", Tone.WARN: "grid--warn", Tone.BAD: "grid--bad"}


@dataclass(slots=True)
class GridState:
    """A table's state, kept while another view is shown."""

    cursor: Key | None = None
    marks: set[Key] = field(default_factory=set)
    widths: dict[str, int] = field(default_factory=dict)
    news: bool = False  # keep the cursor on the newest (first) row until the user moves it
    shift: int = 0  # columns scrolled out after the first


class Grid(ScrollView, can_focus=True):
    """Displays the rows passed to `show`. Posts `Opened` when the user opens one."""

    COMPONENT_CLASSES: ClassVar[set[str]] = {"grid--title", "grid--cursor", "grid--good", "grid--warn", "grid--bad"}
    DEFAULT_CSS = """
    Grid { height: 1fr; }
    Grid > .grid--title { text-style: bold underline; }
    Grid > .grid--cursor { text-style: reverse; }
    Grid > .grid--good { color: $success; }
    Grid > .grid--warn { color: $warning; }
    Grid > .grid--bad { color: $error; text-style: bold; }
    """
    BINDINGS: ClassVar[list[BindingType]] = [
        Binding("up,k", "move(-1)", show=False),
        Binding("down,j", "move(1)", show=False),
        Binding("pageup", "page(-1)", show=False),
        Binding("pagedown", "page(1)", show=False),
        Binding("home", "edge(0)", show=False),
        Binding("end", "edge(1)", show=False),
        Binding("left", "shift(-1)", show=False),
        Binding("right", "shift(1)", show=False),
        Binding("space", "mark", show=False),
        Binding("enter", "open", show=False),
    ]

    class Opened(Message):
        """The user opened the row under the cursor."""

    def __init__(self, *, id: str | None = None) -> None:
        super().__init__(id=id)
        self.place = GridState()
        self._columns: Sequence[Column] = ()
        self._rows: Sequence[Row] = ()
        self._order = SortOrder()
        self._now = datetime.now().astimezone()
        self._at = 0  # the cursor's row
        self._closer: Callable[[Doc], Doc] = lambda document: document
        self._cells: list[list[str]] = []  # of the visible rows
        self._painted: dict[int, tuple[int, object]] = {}  # line -> (width, content)
        self._styles: dict[str, Style] = {}

    # content
    def show(
        self,
        place: GridState,
        columns: Sequence[Column],
        rows: Sequence[Row],
        order: SortOrder,
        now: datetime,
        closer: Callable[[Doc], Doc] | None = None,
    ) -> None:
        """Display `rows`, restoring the table's saved `place`. `closer` adds live data to each visible document."""
        self._closer = closer or (lambda document: document)
        rebuild = place is not self.place or order != self._order or len(columns) != len(self._columns)
        self.place = place
        self._columns = columns
        self._rows = rows
        self._order = order
        self._now = now
        self._find_cursor()
        size = Size(self.size.width, len(rows) + 1)
        if size != self.virtual_size:
            self.virtual_size = size
        if rebuild:
            self._see_cursor()
        if self._format_visible() or rebuild:
            self._repaint()
        else:
            self._repaint_changed()

    @property
    def chosen(self) -> Row | None:
        """Return the row under the cursor."""
        return self._rows[self._at] if self._at < len(self._rows) else None

    @property
    def marked(self) -> list[Row]:
        """Return the marked rows that still exist, or else the row under the cursor."""
        marks = self.place.marks
        if marks and (found := [row for row in self._rows if row.key in marks]):
            return found
        return [self.chosen] if self.chosen is not None else []

    @property
    def on_screen(self) -> Sequence[Row]:
        top = self.scroll_offset.y
        return self._rows[top : top + max(0, self.size.height - 1)]

    @property
    def text(self) -> str:
        """Return the visible table as plain text."""
        return "\n".join(self.render_line(y).text.rstrip() for y in range(self.size.height))

    # keys
    def action_move(self, by: int) -> None:
        self._go(self._at + by)

    def action_page(self, by: int) -> None:
        self._go(self._at + by * max(1, self.size.height - 2))

    def action_edge(self, end: int) -> None:
        self._go(len(self._rows) - 1 if end else 0)

    def action_shift(self, by: int) -> None:
        most = max(0, len(self._columns) - 2)
        self.place.shift = min(most, max(0, self.place.shift + by))
        self._repaint()

    def action_mark(self) -> None:
        if self.chosen is None:
            return
        self.place.marks ^= {self.chosen.key}
        self._go(self._at + 1)
        self._repaint()

    def forget_marks(self) -> None:
        self.place.marks.clear()
        self._repaint()

    def action_open(self) -> None:
        if self.chosen is not None:
            self.post_message(self.Opened())

    def on_click(self, event: Click) -> None:
        row = self.scroll_offset.y + event.y - 1
        if event.y > 0 and row < len(self._rows):
            if row == self._at and event.chain > 1:
                self.action_open()
            self._go(row)

    def _go(self, to: int) -> None:
        before = self._at
        self._at = min(max(0, to), max(0, len(self._rows) - 1))
        at_top = self._at == 0 and self.place.news
        self.place.cursor = self.chosen.key if self.chosen is not None and not at_top else None
        self._see_cursor()
        for row in {before, self._at}:
            self.refresh(Region(0, row - self.scroll_offset.y + 1, self.size.width, 1))

    def _find_cursor(self) -> None:
        cursor = self.place.cursor
        if cursor is None:
            self._at = 0
            if not self.place.news and self._rows:
                self.place.cursor = self._rows[0].key
            return
        if self._at < len(self._rows) and self._rows[self._at].key == cursor:
            return
        found = next((i for i, row in enumerate(self._rows) if row.key == cursor), None)
        self._at = min(self._at, max(0, len(self._rows) - 1)) if found is None else found
        if found is None:
            self.place.cursor = self.chosen.key if self.chosen is not None else None

    def _see_cursor(self) -> None:
        room = max(1, self.size.height - 1)
        top = self.scroll_offset.y
        if self._at < top:
            self.scroll_to(y=self._at, animate=False)
        elif self._at >= top + room:
            self.scroll_to(y=self._at - room + 1, animate=False)

    def _repaint(self) -> None:
        self._painted.clear()
        self.refresh()

    def _repaint_changed(self) -> None:
        for y in range(self.size.height):
            if self._painted.get(y) != (self.size.width, self._content(y)):
                self.refresh(Region(0, y, self.size.width, 1))

    def on_resize(self) -> None:
        """Paint the rows that the resize revealed."""
        self._see_cursor()
        if self._format_visible():
            self._repaint()
        else:
            self._repaint_changed()

    def watch_scroll_y(self, old_value: float, new_value: float) -> None:
        super().watch_scroll_y(old_value, new_value)
        if self._format_visible():
            self._repaint()

    def notify_style_update(self) -> None:
        super().notify_style_update()
        self._styles.clear()

    # painting
    def _format_visible(self) -> bool:
        """Format the visible rows and return whether a column had to grow."""
        now = self._now
        columns = self._columns
        widths = self.place.widths
        wider = False
        documents = [self._closer(row.document) for row in self.on_screen]
        self._cells = [[flat(column.cell(document, now)) for column in columns] for document in documents]
        for n, column in enumerate(columns):
            needed = max([len(column.title) + 1, *(len(cells[n]) for cells in self._cells)])
            if not (column.flex and n == len(columns) - 1):
                needed = min(needed, MOST)
            if needed > widths.get(column.title, 0):
                widths[column.title] = needed
                wider = True
        return wider

    def _content(self, y: int) -> tuple[list[str], bool, bool] | None:
        """Return (cells, has cursor, is marked) for screen line `y`, or None if it has no row."""
        at = self.scroll_offset.y + y - 1
        if not 0 < y <= len(self._cells) or at >= len(self._rows):
            return None
        return self._cells[y - 1], at == self._at, self._rows[at].key in self.place.marks

    def render_line(self, y: int) -> Strip:
        width, content = self._painted[y] = self.size.width, self._content(y)
        if y == 0:
            titles = [self._title(column) for column in self._columns]
            return self._line(titles, "  ", self._style("grid--title"), width, {})
        if content is None:
            return Strip.blank(width, self._style(""))
        cells, here, marked = content
        tones = {} if here else {
            n: self._style(name)
            for n, column in enumerate(self._columns)
            if column.title in STATES and (name := _CLASS.get(tone_of(cells[n])))
        }  # fmt: skip
        gutter = f"{'>' if here else ' '}{'*' if marked else ' '}"
        return self._line(cells, gutter, self._style("grid--cursor" if here else ""), width, tones)

    def _style(self, name: str) -> Style:
        """Return a component's style on top of the table's."""
        if name not in self._styles:
            over = self.get_component_rich_style(name, partial=True) if name else Style.null()
            self._styles[name] = self.rich_style + over
        return self._styles[name]

    def _title(self, column: Column) -> str:
        if column.title != self._order.column:
            return column.title
        return f"{column.title}{'v' if self._order.down else '^'}"

    def _line(self, cells: list[str], gutter: str, style: Style, width: int, tones: dict[int, Style]) -> Strip:
        """Render one line. `tones` overrides the style of individual cells."""
        segments: list[Segment] = []
        text = gutter
        left = width - GUTTER
        last = len(self._columns) - 1
        for n, column in enumerate(self._columns):
            if 0 < n <= self.place.shift:
                continue
            size = self.place.widths.get(column.title, len(column.title))
            if n == last and column.flex:
                size = max(0, left)
            if size > left and n > 1:
                break
            shown = cell(cells[n], min(size, left), right=column.right)
            if n in tones:
                segments += [Segment(text, style), Segment(shown, tones[n])]
                text = " " * GAP
            else:
                text += shown + " " * GAP
            left -= size + GAP
        return Strip([*segments, Segment(text, style)]).adjust_cell_length(width, style)
