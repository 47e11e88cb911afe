"""Identifies an engine's serving processes by title (`sglang::…`, `sim::…`).

The exit of the main process or of any serving process ends the launch (R2). Helpers such as compilers come and go. A
rank's children carry its title between fork and exec, so they never count as serving.
"""

from __future__ import annotations

from collections.abc import Iterable

_PREFIXES = ("sglang::", "sim::")
_RANKS = ("sglang::scheduler", "sim::scheduler")


def is_serving_process(title: str, parent: str = "") -> bool:
    """Check whether a process with this title and parent title is a serving process."""
    return title.startswith(_PREFIXES) and not parent.startswith(_RANKS)


def count_ranks(titles: Iterable[str]) -> int:
    """Count the ranks (schedulers) among these titles."""
    return sum(t.startswith(_RANKS) for t in titles)
