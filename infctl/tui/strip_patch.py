"""Patches a reference cycle out of Textual's `Strip.divide`, which caches an undivided strip inside itself.

At hundreds of lines per second these cycles add up to many megabytes, and collecting them causes visible pauses.
"""

from collections.abc import Iterable, Sequence

from textual.strip import Strip

_divide = Strip.divide


def divide(strip: Strip, cuts: Iterable[int]) -> Sequence[Strip]:
    """Split a strip at the cell offsets `cuts`."""
    offsets = list(cuts)
    return [strip] if offsets == [strip.cell_length] else _divide(strip, offsets)


def install() -> None:
    """Apply the patch to the whole process."""
    Strip.divide = divide  # type: ignore[assignment, method-assign]
