"""Per-stream outcomes of a bulk operation, and the exit code that summarises them.

The code is 0 if everything succeeded, 7 for partial success, and otherwise that of the worst outcome.
"""

from collections.abc import Iterable
from dataclasses import dataclass
from enum import StrEnum


class Fate(StrEnum):
    """The outcome for one stream."""

    PLANNED = "planned"  # not requested yet
    DONE = "done"
    ENDED = "ended"  # finished before the operation reached it
    REFUSED = "refused"  # left unchanged
    OVERTAKEN = "overtaken"  # its owner changed, or the intent expired
    FAILED = "failed"
    OPEN = "open"  # no result yet


# the worst first
_EXIT_CODES = ((Fate.FAILED, 1), (Fate.OPEN, 4), (Fate.OVERTAKEN, 6), (Fate.REFUSED, 6), (Fate.ENDED, 6))


@dataclass(frozen=True, slots=True)
class Outcome:
    stream: str
    fate: Fate
    message: str = ""


def exit_code(outcomes: Iterable[Outcome], *, named: bool) -> int:
    """Return the exit code. A stream that had already ended counts as a failure only if it was `named`."""
    fates = {outcome.fate for outcome in outcomes}
    successes = {Fate.DONE} if named else {Fate.DONE, Fate.ENDED}
    if fates <= successes:
        return 0
    if Fate.DONE in fates:
        return 7
    return next(code for fate, code in _EXIT_CODES if fate in fates - successes)
