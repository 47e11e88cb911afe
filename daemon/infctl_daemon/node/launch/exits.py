"""Classifies the exit of an engine process: which process it was, its status and the cause."""

import os
from dataclasses import dataclass, replace
from pathlib import Path

from infctl.domain.causes import (
    Cause,
    Evidence,
    argument_error,
    child_failed,
    classify,
    find_exception,
    locate_exception,
    precedence,
    was_killed,
)
from infctl.domain.redaction import redact
from infctl_daemon.node.context import NodeContext
from infctl_daemon.node.launch import lifecycle
from infctl_daemon.node.launch.state import Launch
from infctl_daemon.proc import exit_records, procfs
from infctl_daemon.proc.tree import WatchedProcess

TAIL_BYTES = 16 * 1024


@dataclass(frozen=True, slots=True)
class ProcessExit:
    pid: int
    title: str
    status: str
    cause: Cause
    was_killed: bool


def exit_of(context: NodeContext, launch: Launch, process: WatchedProcess) -> ProcessExit | None:
    """Describe the exit of `process` or of the process that it followed; return None if it does not end the launch."""
    if (event := lifecycle.exit_event(launch, process)) is None:
        return None
    log = exit_records.log_path(context.state_dir, launch.name)
    is_first = launch.first_exit is None and not launch.ending
    if is_first and context.gpus.xid_of(process.ident.pid) is None:
        process = _find_first_death(launch, process, output_tail(log))
    title, status = lifecycle.exit_event(launch, process) or event
    code = launch.code_of(process)
    if code == 0:
        status += ", unexpectedly"
    oom_kills = launch.container.oom_kills() if launch.container else 0
    xid = context.gpus.xid_of(process.ident.pid)
    launch.xid = launch.xid or xid
    evidence = replace(collect_evidence(code, log, oom_kills), xid=xid, starting=not launch.checked)
    if is_first:
        launch.first_exit = process
        launch.precedence = precedence(code, evidence.output)
    cause = classify(evidence)
    secrets = [launch.api_key, launch.admin_key]
    is_kill = was_killed(cause, launch.precedence)
    if is_first and evidence.starting and not is_kill:  # later, an exception might quote a prompt
        launch.exception = redact(find_exception(evidence.output), secrets)
    if xid is not None:
        status += f" after Xid {xid}"
    elif cause is Cause.ARGUMENTS_REFUSED:
        status += f": {redact(argument_error(evidence), secrets)}"
    elif launch.exception:
        status += f": {launch.exception}"
    elif not is_kill and cause is not Cause.OUT_OF_MEMORY and (exception := locate_exception(evidence.output)):
        status += f": {exception}"
    return ProcessExit(process.ident.pid, title, status, cause, is_kill)


def _find_first_death(launch: Launch, noticed: WatchedProcess, output: str) -> WatchedProcess:
    """Return the process whose death explains the exit of `noticed`, or `noticed` itself.

    A large process is reported late, because it takes long to free its memory; those that depend on it exit meanwhile.
    """
    if launch.tree is None or child_failed(output):
        return noticed
    dying = [noticed]
    for other in launch.tree.living:
        if other is not noticed and procfs.is_ending(other.stat_fd) and lifecycle.exit_event(launch, other):
            other.read_status()
            dying.append(other)
    main = launch.tree.main
    # Children are killed with their parent; otherwise a signal comes before an exit code. A kill that the output
    # reports raises the precedence of all processes alike, so each is also rated by its status alone.
    return max(
        dying,
        key=lambda process: (
            process.ident == main,
            process.title == noticed.parent,
            min(precedence(process.status, output), precedence(process.status, "")),
        ),
    )


def output_tail(log: Path, size: int = TAIL_BYTES) -> str:
    """Return the end of an engine's output, or "". The read is bounded and recently written, so it runs in the loop."""
    try:
        with open(log, "rb") as file:
            length = file.seek(0, os.SEEK_END)
            file.seek(max(0, length - size))
            return file.read(size).decode("utf-8", "replace")
    except OSError:
        return ""


def collect_evidence(code: int | None, log: Path, oom_kills: int) -> Evidence:
    return Evidence(exited=True, exit_code=code, oom_kills=oom_kills, output=output_tail(log))
