"""The confirmation dialog of an action: its targets, its effect and the command that will run.

Invariants: Cancel has the initial focus; only dry runs happen before the user confirms; closing the dialog leaves the
command running.
"""

from collections.abc import Sequence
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

MAX_LINES = 6  # of targets, and of the command
MAX_LINES_IF_SHORT = 3
SHORT_TERMINAL_HEIGHT = 32
FRAME_LINES = 6  # fixed lines of the box: border, title, spacing and buttons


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
    Dialog #output { height: 1; }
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
        self._plans = [Job(arguments) for arguments in plans(action, kind, targets, cluster)]
        self._to_type = to_type(action, kind, targets)
        self._started_jobs: list[Job] = []
        self._dry_runs = Jobs(self._show_dry_runs)

    def compose(self) -> ComposeResult:
        action = self._action
        necessity = "required" if action.needs_reason else "optional"
        button = action.button or action.label.capitalize()
        needs_input = action.needs_reason or bool(self._to_type)
        with Vertical(id="box"):
            yield Lines(fit=True, id="what")
            yield Lines(id="output")
            yield Input(placeholder=f"reason ({necessity})", id="reason", compact=True)
            if self._to_type:
                yield Input(placeholder=f"type {self._to_type} to confirm", id="typed", compact=True)
            yield Lines(fit=True, id="command")
            with Horizontal():
                yield Button("Cancel", id="cancel", compact=True)
                yield Button(button, id="go", variant="warning", disabled=needs_input, compact=True)

    def on_mount(self) -> None:
        head: Line = ((f"{self._action.label.capitalize()} ", "bold"), (self._describe_targets(), "bold"))
        self.query_one("#what", Lines).show([head, *((((f"  {target}", ""),)) for target in self._list_targets())])
        self.call_after_refresh(self._show_command)  # needs the final width of the box
        self.call_after_refresh(self._show_jobs, self._dry_runs.all)
        self.query_one("#cancel", Button).focus()
        for plan in self._plans:
            self._dry_runs.start(plan.arguments)

    async def on_unmount(self) -> None:
        await self._dry_runs.close()

    def _describe_targets(self) -> str:
        return self._targets[0] if len(self._targets) == 1 else f"{len(self._targets)} {self._kind.plural}"

    def _list_targets(self) -> list[str]:
        if len(self._targets) == 1:
            return []
        more = len(self._targets) - self._max_lines
        return [*self._targets[: self._max_lines], *([f"and {more} more"] if more > 0 else [])]

    @property
    def _max_lines(self) -> int:
        return MAX_LINES_IF_SHORT if self.app.size.height < SHORT_TERMINAL_HEIGHT else MAX_LINES

    def _show_dry_runs(self, _: Job) -> None:
        if not self._started_jobs:
            self._show_jobs(self._dry_runs.all)

    def refresh_output(self, job: Job) -> None:
        """Refresh the output after a command has printed a line or exited."""
        if job in self._started_jobs:
            self._show_jobs(self._started_jobs)

    def _show_jobs(self, jobs: Sequence[Job]) -> None:
        """Show the effect and the dry-run output; after confirmation, the commands' output."""
        output = self.query_one("#output", Lines)
        width = max(20, output.size.width)
        texts = [] if self._started_jobs else hang("", self._action.effect, "", width)
        lines: list[Line] = [((text, ""),) for text in texts]
        for job in jobs:
            lines += [((text, ""),) for line in job.lines for text in hang("  ", flat(line), "    ", width)]
            if self._started_jobs and job.code is not None:
                succeeded = job.code == 0
                outcome = "done" if succeeded else f"failed with exit code {job.code}"
                lines.append(((f"  {outcome}", "green" if succeeded else "red"),))
        output.show(lines)
        self._fit_output()
        has_warnings = any(line.startswith("warning:") for job in jobs for line in job.lines)  # they end a dry run
        if self._started_jobs or has_warnings:
            output.scroll_end(animate=False)
        if self._started_jobs and all(job.code is not None for job in self._started_jobs):
            self.query_one("#cancel", Button).label = "Close"

    def _fit_output(self) -> None:
        """Size the scrolling output area so that the buttons always stay visible."""
        output = self.query_one("#output", Lines)
        command = self.query_one("#command", Lines)
        other_lines = FRAME_LINES + len(self._list_targets()) + len(self.query(Input)) + command.virtual_size.height
        max_height = max(2, min(12, self.app.size.height - other_lines))
        output.styles.height = min(max_height, max(1, output.virtual_size.height))
        output.can_focus = output.virtual_size.height > max_height

    def _build_commands(self) -> list[tuple[str, ...]]:
        reason = self.query_one("#reason", Input).value.strip()
        return commands(self._action, self._kind, self._targets, self._cluster, reason)

    def _show_command(self) -> None:
        command_lines = self._build_commands()
        command = self.query_one("#command", Lines)
        texts = hang("$ ", line(command_lines[0]), "    ", max(20, command.size.width))
        lines: list[Line] = [((text, "cyan"),) for text in texts[: self._max_lines]]
        if len(texts) > self._max_lines:
            lines.append((("    ... ctrl+y copies the full command", ""),))
        if len(command_lines) > 1:
            lines.append(((f"  and {len(command_lines) - 1} similar", ""),))
        command.show(lines)
        self._fit_output()

    @on(Input.Changed)
    def _check_inputs(self) -> None:
        self._show_command()
        lacks_name = any(typed.value.strip() != self._to_type for typed in self.query("#typed").results(Input))
        lacks_reason = self._action.needs_reason and not self.query_one("#reason", Input).value.strip()
        self.query_one("#go", Button).disabled = lacks_name or lacks_reason

    @on(Input.Submitted)
    def _focus_cancel(self) -> None:
        self.query_one("#cancel", Button).focus()

    @on(Button.Pressed, "#go")
    def _start_commands(self) -> None:
        self._started_jobs = [self._jobs.start(arguments) for arguments in self._build_commands()]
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
        self.app.copy_to_clipboard("\n".join(line(arguments) for arguments in self._build_commands()))
        self.notify("copied")
