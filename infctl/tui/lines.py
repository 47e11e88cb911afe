"""A scrollable widget of styled lines, for pages, summaries, logs and help. Repaints only changed lines."""

from collections.abc import Sequence
from typing import ClassVar

from rich.cells import set_cell_size
from rich.segment import Segment
from rich.style import Style
from textual.geometry import Region, Size
from textual.scroll_view import ScrollView
from textual.strip import Strip

from infctl.view.describe.render import Line

# Style names used by `infctl.view`; each has a component class below.
STYLE_NAMES = ("bold", "dim", "red", "green", "yellow", "cyan", "blue", "magenta")


class Lines(ScrollView, can_focus=True):
    """Displays the lines passed to `show`. With `fit`, its height follows their number."""

    COMPONENT_CLASSES: ClassVar[set[str]] = {f"lines--{name}" for name in STYLE_NAMES}
    DEFAULT_CSS = """
    Lines > .lines--bold { text-style: bold; }
    Lines > .lines--dim { text-style: dim; }
    Lines > .lines--red { color: $error; text-style: bold; }
    Lines > .lines--green { color: $success; }
    Lines > .lines--yellow { color: $warning; }
    Lines > .lines--cyan { color: $secondary; }
    Lines > .lines--blue { color: ansi_blue; }
    Lines > .lines--magenta { color: ansi_magenta; }
    """

    def __init__(self, *, fit: bool = False, id: str | None = None) -> None:
        super().__init__(id=id)
        self.can_focus = not fit
        self._fit = fit
        self._lines: Sequence[Line] = ()

    @property
    def text(self) -> str:
        """Return the lines as plain text."""
        return "\n".join("".join(part for part, _ in line) for line in self._lines)

    def show(self, lines: Sequence[Line]) -> None:
        before = self._lines
        self._lines = lines
        longest = max((sum(len(text) for text, _ in line) for line in lines), default=0)
        size = Size(longest, len(lines))
        if size != self.virtual_size:
            self.virtual_size = size
            if self._fit:
                self.styles.height = len(lines)
            if len(before) != len(lines):
                self.refresh()
                return
        top = self.scroll_offset.y
        for y in range(self.size.height):
            old, new = (version[top + y] if top + y < len(version) else None for version in (before, lines))
            if old != new:
                self.refresh(Region(0, y, self.size.width, 1))

    def render_line(self, y: int) -> Strip:
        left, top = self.scroll_offset
        width = self.size.width
        base_style = self.rich_style
        if top + y >= len(self._lines):
            return Strip.blank(width, base_style)
        segments = [Segment(text, base_style + self._style(name)) for text, name in self._lines[top + y] if text]
        return Strip(segments).crop(left).adjust_cell_length(width, base_style)

    def _style(self, name: str) -> Style:
        return self.get_component_rich_style(f"lines--{name}", partial=True) if name else Style.null()


def cell(text: str, width: int, *, right: bool = False) -> str:
    """Pad or truncate `text` to `width` cells."""
    if text.isascii():
        if len(text) > width:
            return f"{text[: width - 1]}…" if width else ""
        return text.rjust(width) if right else text.ljust(width)
    return set_cell_size(text, width)
