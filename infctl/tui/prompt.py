"""The prompt at the bottom of the screen: `/` filters rows, `:` jumps to a view or an object."""

from textual import on
from textual.message import Message
from textual.widgets import Input

FILTER = "/"
GO = ":"
_HINTS = {FILTER: "words to match; !word excludes", GO: "a view, or kind/name"}


class Prompt(Input):
    """Posts `FilterChanged` as a filter is typed, and `Entered` on Enter."""

    class FilterChanged(Message):
        def __init__(self, text: str) -> None:
            super().__init__()
            self.text = text

    class Entered(Message):
        """Carries the jump target, or "" if the prompt was only closed."""

        def __init__(self, text: str) -> None:
            super().__init__()
            self.text = text

    def __init__(self) -> None:
        super().__init__(id="ask", compact=True)
        self.display = False
        self._sign = FILTER

    def begin(self, sign: str, text: str) -> None:
        self._sign = sign
        self.placeholder = f"{sign} {_HINTS[sign]}"
        self.value = text
        self.display = True
        self.screen.set_focus(self)  # immediately: the next key may already be queued

    @on(Input.Changed)
    def _post_filter(self, event: Input.Changed) -> None:
        event.stop()
        if self._sign == FILTER and self.display:
            self.post_message(self.FilterChanged(event.value))

    @on(Input.Submitted)
    def _post_entry(self, event: Input.Submitted) -> None:
        event.stop()
        self.display = False
        self.post_message(self.Entered(event.value.strip() if self._sign == GO else ""))
