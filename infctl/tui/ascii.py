"""ASCII-only rendering: replaces every other character with ASCII of the same width."""

from rich.cells import cell_len
from rich.segment import Segment
from textual.color import Color
from textual.filter import LineFilter

_SUBSTITUTES = dict(zip("▁▂▃▄▅▆▇█░…·–—─│╭╮╰╯°\N{NO-BREAK SPACE}", "_.-=+*#@.~.---|++++  ", strict=True))


def ascii_of(text: str) -> str:
    """Return `text` in ASCII with the same cell width. Characters without a substitute become `?`."""
    if text.isascii():
        return text
    return "".join(c if c.isascii() else _SUBSTITUTES.get(c, "?" * cell_len(c)) for c in text)


class AsciiFilter(LineFilter):
    """Converts everything that is painted to ASCII."""

    def apply(self, segments: list[Segment], background: Color) -> list[Segment]:
        return [Segment(ascii_of(text), style, control) for text, style, control in segments]
