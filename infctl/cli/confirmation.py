"""Confirmation prompts. Every command that changes the cluster goes through this module.

Invariants: without a terminal, or with `--no-input`, a required prompt becomes a usage error (exit code 2) that names
the flag to pass. `--yes` only answers prompts; `--force` and similar flags only lift guards. In a context with
`protected = true`, each risk level is treated as the next higher one and a reason is required.
"""

import contextlib
import select
import signal
import sys
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from enum import IntEnum

import typer

from infctl.cli import io
from infctl.domain.errors import UsageError
lazy from infctl.client.connect import ClusterTarget


class Risk(IntEnum):
    """How costly a mistake would be."""

    LOW = 0  # reversible with one command, invisible to streams: no prompt
    MEDIUM = 1  # streams migrate or wait: y/N, or --yes
    HIGH = 2  # irreversible: type the name, or pass --confirm NAME


@dataclass(frozen=True, slots=True)
class ConfirmFlags:
    """The values of `--reason`, `--yes` and `--confirm`."""

    reason: str = ""
    yes: bool = False
    confirm: str = ""


def warn_downtime(forecast: Iterable[str]) -> None:
    """Print which models will not answer. A command does so before its prompt, and in its dry run."""
    for sentence in forecast:
        io.err(f"warning: {io.printable(sentence)}")


def confirm_change(
    question: str,
    risk: Risk,
    name: str,
    confirm_flags: ConfirmFlags,
    cluster_target: ClusterTarget,
    *,
    ask_reason: bool = True,
) -> str:
    """Confirm a change and return its reason. With `ask_reason`, prompt for the reason if none was passed.

    `name` is the address to type; its last segment is accepted too. Raises UsageError, or Abort if the user declines.
    """
    level = Risk(min(risk + 1, Risk.HIGH)) if cluster_target.protected else risk
    accepted_names = (name, name.rpartition("/")[2])
    if confirm_flags.confirm and confirm_flags.confirm not in accepted_names:
        raise UsageError(f"--confirm {confirm_flags.confirm} does not match {name}", reason="NotConfirmed")
    can_prompt = io.can_prompt()
    protected_note = f" ({cluster_target.origin} is protected)" if cluster_target.protected else ""
    if level is Risk.HIGH and not confirm_flags.confirm:
        if not can_prompt:
            hint = f"pass --confirm {name}{'; --yes is not enough' if confirm_flags.yes else ''}"
            raise UsageError(
                f"confirmation required, but cannot prompt{protected_note}", reason="NeedsConfirm", hint=hint
            )
        if _prompt(f"{question}{protected_note} Type {accepted_names[1]} to confirm: ") not in accepted_names:
            raise typer.Abort
    elif level is Risk.MEDIUM and not (confirm_flags.yes or confirm_flags.confirm):
        if not can_prompt:
            raise UsageError(
                f"confirmation required, but cannot prompt{protected_note}", reason="NeedsYes", hint="pass --yes"
            )
        if _prompt(f"{question}{protected_note} [y/N] ").lower() not in ("y", "yes"):
            raise typer.Abort
    return _ask_reason(confirm_flags, cluster_target, can_prompt) if ask_reason else confirm_flags.reason


def _ask_reason(confirm_flags: ConfirmFlags, cluster_target: ClusterTarget, can_prompt: bool) -> str:
    reason = confirm_flags.reason.strip()
    if not reason and can_prompt and (cluster_target.protected or not confirm_flags.yes):
        reason = _prompt(f"Reason for the audit log{'' if cluster_target.protected else ' (optional)'}: ")
    if not reason and cluster_target.protected:
        raise UsageError(
            f"{cluster_target.origin} is protected: changes require a reason",
            reason="NeedsReason",
            hint="pass -m REASON",
        )
    return reason


def _prompt(question: str) -> str:
    """Read one line from the terminal. Raises Abort at end of input, KeyboardInterrupt or Exit on a signal."""
    with _interruptible():
        io.err(question, end="")
        # Poll: a signal that arrives just before a blocking read would go unhandled until the read returns.
        while not select.select([sys.stdin], [], [], 0.1)[0]:
            pass
        line = sys.stdin.readline()
    if not line:
        io.err()
        raise typer.Abort
    return line.strip()


@contextlib.contextmanager
def _interruptible() -> Iterator[None]:
    """Let signals interrupt a blocking read. The event loop's handlers would only record them."""

    def stop(number: int, _: object) -> None:
        # No output here: the signal may have interrupted a write of the prompt.
        if number == signal.SIGINT:
            raise KeyboardInterrupt
        raise typer.Exit(143)

    previous_handlers = {
        number: signal.signal(number, stop) for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
    }
    try:
        yield
    except KeyboardInterrupt, typer.Exit:
        io.err()
        raise
    finally:
        for number, handler in previous_handlers.items():
            signal.signal(number, handler)
