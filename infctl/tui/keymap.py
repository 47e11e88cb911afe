"""The text of the help overlay: navigation keys and actions."""

from __future__ import annotations

from collections.abc import Iterator

from infctl.tui.actions import ACTIONS
from infctl.view.describe.render import Line
from infctl.view.wrap import hang

KEYS = (
    ("1-8", "switch view"),
    ("arrows, pages", "move (also home and end); left and right scroll columns"),
    ("enter, d", "describe the selected object; esc goes back"),
    ("x", "explain why it gets no requests, or why it migrated"),
    ("y", "show its YAML, as in `infctl get -o yaml`"),
    ("l", "show the group's engine log"),
    ("e", "show its events"),
    ("/", "filter rows by words; !word excludes"),
    (":", "jump to a view or an object: `streams`, `group/a`"),
    ("s, S", "sort by the next column; reverse the order"),
    ("space", "mark a row; actions apply to all marked rows"),
    ("w", "toggle extra columns"),
    ("p", "pause or resume updates"),
    ("ctrl+l", "lock or unlock actions"),
    ("ctrl+y", "copy the address, or a dialog's command"),
    ("q", "quit"),
)


def help_lines(width: int) -> list[Line]:
    key_width = max(len(keys) for keys, _ in KEYS) + 4
    lines: list[Line] = [(("Keys", "bold"),)]
    for keys, text in KEYS:
        lines += _format_binding(keys, text, key_width, width)
    lines += [(), (("Actions (each asks for confirmation)", "bold"),)]
    for action in ACTIONS:
        kinds = ", ".join(sorted(kind.value for kind in action.kinds))
        lines += _format_binding(action.key, f"{action.label} ({kinds}): {action.effect}", key_width, width)
    return lines


def _format_binding(keys: str, text: str, key_width: int, width: int) -> Iterator[Line]:
    head = f"  {keys}".ljust(key_width)
    for index, line in enumerate(hang(head, text, " " * key_width, width)):
        yield ((head, "cyan"), (line[key_width:], "")) if index == 0 else ((line, ""),)
