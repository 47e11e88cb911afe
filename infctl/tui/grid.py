"""A table widget for thousands of rows. It formats only visible rows and repaints only changed lines.

Columns never shrink while shown, so the layout is stable. The cursor follows its object when rows move.
"""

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
MAX_COLUMN_WIDTH = 44  # maximum width of any column but the last
STATE_COLUMNS = frozenset({"STATUS", "STATE"})
_TONE_CLASSES = {Tone.GOOD: "grid--good", Tone.WARN: "grid--warn", Tone.BAD: "grid--bad"}


@dataclass(slots=True)
class GridState:
    """A table's state, kept while another view is shown."""

    cursor: Key | None = None
    marks: set[Key] = field(default_factory=set)
    widths: dict[str, int] = field(default_factory=dict)
    follows_newest: bool = False  # keep the cursor on the newest (first) row until the user moves it
    shift: int = 0  # columns scrolled out after the first


class Grid(ScrollView, can_focus=True):
    """Displays the rows passed to `show`. Posts `Moved` and `Opened` when the user selects or opens one."""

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

    class Moved(Message):
        """The user moved the cursor."""

    def __init__(self, *, id: str | None = None) -> None:
        super().__init__(id=id)
        self.state = GridState()
        self._columns: Sequence[Column] = ()
        self._rows: Sequence[Row] = ()
        self._order = SortOrder()
        self._now = datetime.now().astimezone()
        self._cursor_index = 0  # the cursor's row
        self._add_live_values: Callable[[Doc], Doc] = lambda document: document
        self._cells: list[list[str]] = []  # of the visible rows
        self._painted: dict[int, tuple[int, object]] = {}  # line -> (width, content)
        self._styles: dict[str, Style] = {}

    # content
    def show(
        self,
        state: GridState,
        columns: Sequence[Column],
        rows: Sequence[Row],
        order: SortOrder,
        now: datetime,
        add_live_values: Callable[[Doc], Doc] | None = None,
    ) -> None:
        """Display `rows`, restoring the table's saved `state`. `add_live_values` gets each visible document."""
        self._add_live_values = add_live_values or (lambda document: document)
        rebuild = state is not self.state or order != self._order or len(columns) != len(self._columns)
        self.state = state
        self._columns = columns
        self._rows = rows
        self._order = order
        self._now = now
        self._find_cursor()
        size = Size(self.size.width, len(rows) + 1)
        if size != self.virtual_size:
            self.virtual_size = size
        if rebuild:
            self._scroll_to_cursor()
        if self._format_visible() or rebuild:
            self._repaint()
        else:
            self._repaint_changed()

    @property
    def chosen(self) -> Row | None:
        """Return the row under the cursor."""
        return self._rows[self._cursor_index] if self._cursor_index < len(self._rows) else None

    @property
    def marked(self) -> list[Row]:
        """Return the marked rows that still exist, or else the row under the cursor."""
        marks = self.state.marks
        if marks and (rows := [row for row in self._rows if row.key in marks]):
            return rows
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
        self._move_cursor(self._cursor_index + by)

    def action_page(self, by: int) -> None:
        self._move_cursor(self._cursor_index + by * max(1, self.size.height - 2))

    def action_edge(self, end: int) -> None:
        self._move_cursor(len(self._rows) - 1 if end else 0)

    def action_shift(self, by: int) -> None:
        max_shift = max(0, len(self._columns) - 2)
        self.state.shift = min(max_shift, max(0, self.state.shift + by))
        self._repaint()

    def action_mark(self) -> None:
        if self.chosen is None:
            return
        self.state.marks ^= {self.chosen.key}
        self._move_cursor(self._cursor_index + 1)
        self._repaint()

    def forget_marks(self) -> None:
        self.state.marks.clear()
        self._repaint()

    def action_open(self) -> None:
        if self.chosen is not None:
            self.post_message(self.Opened())

    def on_click(self, event: Click) -> None:
        row = self.scroll_offset.y + event.y - 1
        if event.y > 0 and row < len(self._rows):
            if row == self._cursor_index and event.chain > 1:
                self.action_open()
            self._move_cursor(row)

    def _move_cursor(self, index: int) -> None:
        before = self._cursor_index
        self._cursor_index = min(max(0, index), max(0, len(self._rows) - 1))
        at_top = self._cursor_index == 0 and self.state.follows_newest
        self.state.cursor = self.chosen.key if self.chosen is not None and not at_top else None
        self._scroll_to_cursor()
        self.post_message(self.Moved())
        for row in {before, self._cursor_index}:
            self.refresh(Region(0, row - self.scroll_offset.y + 1, self.size.width, 1))

    def _find_cursor(self) -> None:
        cursor = self.state.cursor
        if cursor is None:
            self._cursor_index = 0
            if not self.state.follows_newest and self._rows:
                self.state.cursor = self._rows[0].key
            return
        if self._cursor_index < len(self._rows) and self._rows[self._cursor_index].key == cursor:
            return
        index = next((i for i, row in enumerate(self._rows) if row.key == cursor), None)
        if index is None:
            self._cursor_index = min(self._cursor_index, max(0, len(self._rows) - 1))
            self.state.cursor = self.chosen.key if self.chosen is not None else None
        else:
            self._cursor_index = index

    def _scroll_to_cursor(self) -> None:
        visible_rows = max(1, self.size.height - 1)
        top = self.scroll_offset.y
        if self._cursor_index < top:
            self.scroll_to(y=self._cursor_index, animate=False)
        elif self._cursor_index >= top + visible_rows:
            self.scroll_to(y=self._cursor_index - visible_rows + 1, animate=False)

    def _repaint(self) -> None:
        self._painted.clear()
        self.refresh()

    def _repaint_changed(self) -> None:
        for y in range(self.size.height):
            if self._painted.get(y) != (self.size.width, self._content(y)):
                self.refresh(Region(0, y, self.size.width, 1))

    def on_resize(self) -> None:
        """Paint the rows that the resize revealed."""
        self._scroll_to_cursor()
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
        widths = self.state.widths
        has_grown = False
        documents = [self._add_live_values(row.document) for row in self.on_screen]
        self._cells = [[flat(column.cell(document, now)) for column in columns] for document in documents]
        for index, column in enumerate(columns):
            needed = max([len(column.title) + 1, *(len(cells[index]) for cells in self._cells)])
            if not (column.flex and index == len(columns) - 1):
                needed = min(needed, MAX_COLUMN_WIDTH)
            if needed > widths.get(column.title, 0):
                widths[column.title] = needed
                has_grown = True
        return has_grown

    def _content(self, y: int) -> tuple[list[str], bool, bool] | None:
        """Return (cells, has cursor, is marked) for screen line `y`, or None if it has no row."""
        index = self.scroll_offset.y + y - 1
        if not 0 < y <= len(self._cells) or index >= len(self._rows):
            return None
        return self._cells[y - 1], index == self._cursor_index, self._rows[index].key in self.state.marks

    def render_line(self, y: int) -> Strip:
        width = self.size.width
        content = self._content(y)
        self._painted[y] = (width, content)
        if y == 0:
            titles = [self._title(column) for column in self._columns]
            return self._render_cells(titles, "  ", self._style("grid--title"), width, {})
        if content is None:
            return Strip.blank(width, self._style(""))
        cells, has_cursor, marked = content
        tones = {} if has_cursor else {
            index: self._style(name)
            for index, column in enumerate(self._columns)
            if column.title in STATE_COLUMNS and (name := _TONE_CLASSES.get(tone_of(cells[index])))
        }  # fmt: skip
        gutter = f"{'>' if has_cursor else ' '}{'*' if marked else ' '}"
        return self._render_cells(cells, gutter, self._style("grid--cursor" if has_cursor else ""), width, tones)

    def _style(self, name: str) -> Style:
        """Return a component's style on top of the table's."""
        if name not in self._styles:
            component_style = self.get_component_rich_style(name, partial=True) if name else Style.null()
            self._styles[name] = self.rich_style + component_style
        return self._styles[name]

    def _title(self, column: Column) -> str:
        if column.title != self._order.column:
            return column.title
        return f"{column.title}{'v' if self._order.descending else '^'}"

    def _render_cells(self, cells: list[str], gutter: str, style: Style, width: int, tones: dict[int, Style]) -> Strip:
        """Render one line. `tones` overrides the style of individual cells."""
        segments: list[Segment] = []
        text = gutter
        free_width = width - GUTTER
        last = len(self._columns) - 1
        for index, column in enumerate(self._columns):
            if 0 < index <= self.state.shift:
                continue
            size = self.state.widths.get(column.title, len(column.title))
            if index == last and column.flex:
                size = max(0, free_width)
            if size > free_width and index > 1:
                break
            padded = cell(cells[index], min(size, free_width), right=column.right)
            if index in tones:
                segments += [Segment(text, style), Segment(padded, tones[index])]
                text = " " * GAP
            else:
                text += padded + " " * GAP
            free_width -= size + GAP
        return Strip([*segments, Segment(text, style)]).adjust_cell_length(width, style)
