"""Identifies an engine's serving processes by title (`sglang::…`, `sim::…`).

The exit of the main process or of any serving process ends the launch (R2). Helpers such as compilers come and go. A
child has its parent's title between fork and exec, and does not count as serving then. A rank's children never do.
"""

from collections.abc import Iterable

_PREFIXES = ("sglang::", "sim::")
_RANKS = ("sglang::scheduler", "sim::scheduler")
_KERNEL_NAME_LENGTH = 15  # all that is left of the title of a process that has exited


def is_serving_process(title: str, parent: str = "") -> bool:
    """Check whether a process with this title and parent title is a serving process."""
    has_parents_title = title in (parent, parent[:_KERNEL_NAME_LENGTH])
    return title.startswith(_PREFIXES) and not parent.startswith(_RANKS) and not has_parents_title


def count_ranks(titles: Iterable[str]) -> int:
    """Count the ranks (schedulers) among these titles."""
    return sum(t.startswith(_RANKS) for t in titles)
