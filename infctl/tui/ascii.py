"""ASCII-only rendering: replaces every other character with ASCII of the same width."""

from rich.cells import cell_len
from rich.segment import Segment
from textual.color import Color
from textual.filter import LineFilter

_SUBSTITUTES = dict(zip("█░…·–—─│┊╭╮╰╯°\N{NO-BREAK SPACE}", "@.~.---|:++++  ", strict=True))
# A Braille pattern is a bit for each dot. It becomes a character as high as its top row of dots.
_BRAILLE = 0x2800
_DOT_ROWS = ((0b00001001, "#"), (0b00010010, "="), (0b00100100, "-"), (0b11000000, "_"))
_SUBSTITUTES |= {
    chr(_BRAILLE + dots): next((character for row, character in _DOT_ROWS if dots & row), " ") for dots in range(256)
}


def ascii_of(text: str) -> str:
    """Return `text` in ASCII with the same cell width. Characters without a substitute become `?`."""
    if text.isascii():
        return text
    return "".join(c if c.isascii() else _SUBSTITUTES.get(c, "?" * cell_len(c)) for c in text)


class AsciiFilter(LineFilter):
    """Converts everything that is painted to ASCII."""

    def apply(self, segments: list[Segment], background: Color) -> list[Segment]:
        return [Segment(ascii_of(text), style, control) for text, style, control in segments]
