"""Word wrapping with a hanging indent."""

import textwrap
from collections.abc import Iterable

# with fewer columns than this left, text moves to the next line
MIN_TEXT_WIDTH = 32
BELOW_INDENT = "      "


def hang(head: str, text: str, indent: str, width: int) -> list[str]:
    """Wrap `head` + `text` to `width` (0: never), indenting continuation lines with `indent`."""
    flat = " ".join(text.split("\n"))
    if not width or len(head) + len(flat) <= width:
        return [(head + flat).rstrip()]
    wrapped = textwrap.wrap(
        flat,
        width,
        initial_indent=head,
        subsequent_indent=indent,
        break_long_words=False,
        break_on_hyphens=False,
    )
    return [line.rstrip() for line in wrapped] or [head.rstrip()]


def goes_below(head: int, texts: Iterable[str], width: int) -> bool:
    """Return whether a column that starts at offset `head` must move to its own line, in all rows alike."""
    return bool(width) and width - head < MIN_TEXT_WIDTH and head + max(map(len, texts), default=0) > width


def wrap_beside(head: str, text: str, width: int, *, below: bool) -> list[str]:
    """Wrap `text` in a column beside `head`, or below it."""
    if below and text:
        return [head.rstrip(), *hang(BELOW_INDENT, text, BELOW_INDENT, width)]
    return hang(head, text, " " * len(head), width)
