"""Confirmation prompts. Every command that changes the cluster goes through this module.

Invariants: without a terminal, or with `--no-input`, a required prompt becomes a usage error (exit code 2) that names
the flag to pass. `--yes` only answers prompts; `--force` and similar flags only lift guards. In a context with
`protected = true`, each risk level is treated as the next higher one and a reason is required.
"""

from __future__ import annotations

import contextlib
import select
import signal
import sys
from collections.abc import Iterator
from dataclasses import dataclass
from enum import IntEnum
from typing import TYPE_CHECKING

import typer

from infctl.cli import io
from infctl.domain.errors import UsageError

if TYPE_CHECKING:
    from infctl.client.connect import ClusterTarget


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


def confirm_change(
    question: str, risk: Risk, name: str, given: ConfirmFlags, place: ClusterTarget, *, why: bool = True
) -> str:
    """Confirm a change and return its reason. With `why`, prompt for the reason if none was passed.

    `name` is the address to type; its last segment is accepted too. Raises UsageError, or Abort if the user declines.
    """
    level = Risk(min(risk + place.protected, Risk.HIGH))
    named = (name, name.rpartition("/")[2])
    if given.confirm and given.confirm not in named:
        raise UsageError(f"--confirm {given.confirm} does not match {name}", reason="NotConfirmed")
    there = io.can_prompt()
    where = f" ({place.origin} is protected)" if place.protected else ""
    if level is Risk.HIGH and not given.confirm:
        if not there:
            hint = f"pass --confirm {name}{'; --yes is not enough' if given.yes else ''}"
            raise UsageError(f"confirmation required, but cannot prompt{where}", reason="NeedsConfirm", hint=hint)
        if _answer(f"{question}{where} Type {named[1]} to confirm: ") not in named:
            raise typer.Abort
    elif level is Risk.MEDIUM and not (given.yes or given.confirm):
        if not there:
            raise UsageError(f"confirmation required, but cannot prompt{where}", reason="NeedsYes", hint="pass --yes")
        if _answer(f"{question}{where} [y/N] ").lower() not in ("y", "yes"):
            raise typer.Abort
    return _reason(given, place, there) if why else given.reason


def _reason(given: ConfirmFlags, place: ClusterTarget, there: bool) -> str:
    reason = given.reason.strip()
    if not reason and there and (place.protected or not given.yes):
        reason = _answer(f"Reason for the audit log{'' if place.protected else ' (optional)'}: ")
    if not reason and place.protected:
        raise UsageError(
            f"{place.origin} is protected: changes require a reason", reason="NeedsReason", hint="pass -m REASON"
        )
    return reason


def _answer(question: str) -> str:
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

    before = {number: signal.signal(number, stop) for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)}
    try:
        yield
    except (KeyboardInterrupt, typer.Exit):
        io.err()
        raise
    finally:
        for number, handler in before.items():
            signal.signal(number, handler)
