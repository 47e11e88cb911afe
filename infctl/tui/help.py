"""The help overlay, which lists all key bindings."""

from __future__ import annotations

from typing import ClassVar

from textual.app import ComposeResult
from textual.binding import Binding, BindingType
from textual.screen import ModalScreen

from infctl.tui.keymap import help_lines
from infctl.tui.lines import Lines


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
        lines.show(help_lines(lines.size.width))
