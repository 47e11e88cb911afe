"""The help overlay, which lists all key bindings."""

from collections.abc import Iterator
from typing import ClassVar

from textual.app import ComposeResult
from textual.binding import Binding, BindingType
from textual.screen import ModalScreen

from infctl.tui.actions import ACTIONS
from infctl.tui.lines import Lines
from infctl.view.describe.render import Line
from infctl.view.wrap import hang

KEYS = (
    ("1-9, 0", "switch view"),
    ("g", "switch the overview between its plots and the load of each group"),
    ("arrows, pages", "move (also home and end); left and right scroll columns"),
    ("left, right, m", "in the plots, select an earlier, a later or the slowest minute"),
    ("enter", "open the row; of a model, key or minute, list the slowest requests"),
    ("d", "describe the selected object; esc goes back"),
    ("x", "explain why it gets no requests, or where a request's time went"),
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


class Help(ModalScreen[None]):
    BINDINGS: ClassVar[list[BindingType]] = [Binding("escape,question_mark,q,enter", "dismiss", "Leave")]
    DEFAULT_CSS = """
    Help { align: center middle; }
    Help Lines { width: 90%; max-width: 110; height: 90%; border: round $primary; padding: 0 1; }
    Help.ascii Lines { border: ascii $primary; }
    """

    def __init__(self, plain: bool) -> None:
        super().__init__(classes="ascii" if plain else "")

    def compose(self) -> ComposeResult:
        yield Lines()

    def on_mount(self) -> None:
        self.query_one(Lines).focus()

    def on_resize(self) -> None:
        self.call_after_refresh(self._show)

    def _show(self) -> None:
        lines = self.query_one(Lines)
        lines.show(help_lines(lines.scrollable_content_region.width))
