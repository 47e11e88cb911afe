"""The confirmation dialog of an action: its targets, its effect and the command that will run.

Invariants: Cancel has the initial focus; only dry runs happen before the user confirms; closing the dialog leaves the
command running.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import ClassVar

from textual import on
from textual.app import ComposeResult
from textual.binding import Binding, BindingType
from textual.containers import Horizontal, Vertical
from textual.screen import ModalScreen
from textual.widgets import Button, Input

from infctl.tui.actions import Action, commands, line, plans, to_type
from infctl.tui.jobs import Job, Jobs
from infctl.tui.lines import Lines
from infctl.view.describe.render import Line
from infctl.view.kinds import Kind
from infctl.view.printable import flat
from infctl.view.wrap import hang

MOST, FEW = 6, 3  # target and command lines shown, on normal and on short terminals
LOW = 32
AROUND = 6  # fixed lines of the box: border, title, spacing and buttons


class Dialog(ModalScreen[None]):
    """Confirms one action on `targets`, which are addresses of one kind."""

    BINDINGS: ClassVar[list[BindingType]] = [
        Binding("escape", "leave", "Leave"),
        Binding("ctrl+y", "copy", "Copy the command"),
    ]
    DEFAULT_CSS = """
    Dialog { align: center middle; }
    Dialog #box { width: 90%; max-width: 110; height: auto; max-height: 100%; border: round $primary; padding: 0 1; }
    Dialog.ascii #box { border: ascii $primary; }
    Dialog #said { height: 1; }
    Dialog Input { text-style: underline; }
    Dialog Horizontal { height: auto; margin-top: 1; align-horizontal: right; }
    Dialog Button { min-width: 12; margin-left: 2; }
    Dialog #go:disabled { border: none !important; }
    """

    def __init__(
        self, action: Action, kind: Kind, targets: Sequence[str], cluster: Sequence[str], jobs: Jobs, ascii: bool
    ) -> None:
        super().__init__(classes="ascii" if ascii else "")
        self._action = action
        self._kind = kind
        self._targets = targets
        self._cluster = cluster
        self._jobs = jobs
        self._plans = [Job(words) for words in plans(action, kind, targets, cluster)]
        self._to_type = to_type(action, kind, targets)
        self._begun: list[Job] = []
        self._asking = Jobs(self._planned)

    def compose(self) -> ComposeResult:
        action = self._action
        why = "required" if action.why else "optional"
        yes = action.yes or action.label.capitalize()
        later = action.why or bool(self._to_type)
        with Vertical(id="box"):
            yield Lines(fit=True, id="what")
            yield Lines(id="said")
            yield Input(placeholder=f"reason ({why})", id="reason", compact=True)
            if self._to_type:
                yield Input(placeholder=f"type {self._to_type} to confirm", id="typed", compact=True)
            yield Lines(fit=True, id="command")
            with Horizontal():
                yield Button("Cancel", id="cancel", compact=True)
                yield Button(yes, id="go", variant="warning", disabled=later, compact=True)

    def on_mount(self) -> None:
        head: Line = ((f"{self._action.label.capitalize()} ", "bold"), (self._what(), "bold"))
        self.query_one("#what", Lines).show([head, *((((f"  {t}", ""),)) for t in self._listed())])
        self.call_after_refresh(self._show_command)  # needs the final width of the box
        self.call_after_refresh(self._show_jobs, self._asking.all)
        self.query_one("#cancel", Button).focus()
        for plan in self._plans:
            self._asking.start(plan.words)

    async def on_unmount(self) -> None:
        await self._asking.close()

    def _what(self) -> str:
        return self._targets[0] if len(self._targets) == 1 else f"{len(self._targets)} {self._kind.plural}"

    def _listed(self) -> list[str]:
        if len(self._targets) == 1:
            return []
        more = len(self._targets) - self._most
        return [*self._targets[: self._most], *([f"and {more} more"] if more > 0 else [])]

    @property
    def _most(self) -> int:
        return FEW if self.app.size.height < LOW else MOST

    def _planned(self, _: Job) -> None:
        if not self._begun:
            self._show_jobs(self._asking.all)

    def refresh_output(self, job: Job) -> None:
        """Refresh the output after a command has printed a line or exited."""
        if job in self._begun:
            self._show_jobs(self._begun)

    def _show_jobs(self, jobs: Iterable[Job]) -> None:
        """Show the effect and the dry-run output; after confirmation, the commands' output."""
        said = self.query_one("#said", Lines)
        width = max(20, said.size.width)
        texts = [] if self._begun else hang("", self._action.then, "", width)
        found: list[Line] = [((text, ""),) for text in texts]
        for job in jobs:
            found += [((text, ""),) for line in job.lines for text in hang("  ", flat(line), "    ", width)]
            if self._begun and job.code is not None:
                good = job.code == 0
                found.append(((f"  {'done' if good else f'failed with exit code {job.code}'}",
                               "green" if good else "red"),))  # fmt: skip
        said.show(found)
        self._fit()
        if self._begun:
            said.scroll_end(animate=False)
            if all(job.code is not None for job in self._begun):
                self.query_one("#cancel", Button).label = "Close"

    def _fit(self) -> None:
        """Size the scrolling output area so that the buttons always stay visible."""
        said, command = self.query_one("#said", Lines), self.query_one("#command", Lines)
        others = AROUND + len(self._listed()) + len(self.query(Input)) + command.virtual_size.height
        most = max(2, min(12, self.app.size.height - others))
        said.styles.height = min(most, max(1, said.virtual_size.height))
        said.can_focus = said.virtual_size.height > most

    def _commands(self) -> list[tuple[str, ...]]:
        reason = self.query_one("#reason", Input).value.strip()
        return commands(self._action, self._kind, self._targets, self._cluster, reason)

    def _show_command(self) -> None:
        words, command = self._commands(), self.query_one("#command", Lines)
        texts = hang("$ ", line(words[0]), "    ", max(20, command.size.width))
        lines: list[Line] = [((text, "cyan"),) for text in texts[: self._most]]
        lines += [(("    ... ctrl+y copies the full command", ""),)] if len(texts) > self._most else []
        lines += [((f"  and {len(words) - 1} similar", ""),)] if len(words) > 1 else []
        command.show(lines)
        self._fit()

    @on(Input.Changed)
    def _typed(self) -> None:
        self._show_command()
        unnamed = any(typed.value.strip() != self._to_type for typed in self.query("#typed").results(Input))
        silent = self._action.why and not self.query_one("#reason", Input).value.strip()
        self.query_one("#go", Button).disabled = unnamed or silent

    @on(Input.Submitted)
    def _entered(self) -> None:
        self.query_one("#cancel", Button).focus()

    @on(Button.Pressed, "#go")
    def _go(self) -> None:
        self._begun = [self._jobs.start(words) for words in self._commands()]
        for input in self.query(Input):
            input.disabled = True
        self.query_one("#go", Button).display = False
        cancel = self.query_one("#cancel", Button)
        cancel.label = "Run in background"
        cancel.focus()

    @on(Button.Pressed, "#cancel")
    def action_leave(self) -> None:
        self.dismiss(None)

    def action_copy(self) -> None:
        self.app.copy_to_clipboard("\n".join(line(words) for words in self._commands()))
        self.notify("copied")
