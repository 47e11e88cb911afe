"""Stores drill reports in the state folder, and locks it while a drill runs.

Invariant: only the newest `MAX_REPORTS` reports are retained. The lock is released when its process exits.
"""

import contextlib
import fcntl
import json
import os
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

import msgspec

from infctl.adapters.etcd_server import start_ticks
from infctl.client.local.processes import ProcessRecord, boot_id
from infctl.config.context import state_home
from infctl.config.replace_file import replace_file
from infctl.domain.errors import Conflict, NotFound
from infctl.view.drill.report import DrillReportView

MAX_REPORTS = 200


def folder() -> Path:
    return state_home() / "drills"


def save(report: DrillReportView) -> Path:
    """Write the report and delete the oldest beyond `MAX_REPORTS`. Raises ConfigError."""
    path = folder() / f"{report.metadata.name}.json"
    replace_file(path, msgspec.json.encode(report).decode())
    for old in sorted(folder().glob("*-*.json"), key=lambda file: (file == path, file.stat().st_mtime))[:-MAX_REPORTS]:
        old.unlink(missing_ok=True)
    return path


def load_all() -> list[DrillReportView]:
    """Return all readable reports, oldest first."""
    reports = []
    for path in folder().glob("*-*.json"):
        with contextlib.suppress(OSError, msgspec.MsgspecError):
            reports.append(msgspec.json.decode(path.read_bytes(), type=DrillReportView))
    return sorted(reports, key=lambda report: (report.metadata.created_at or "", report.metadata.name))


def last_of_each(reports: Iterable[DrillReportView]) -> list[DrillReportView]:
    """Return the latest run of each drill, oldest first."""
    latest = {report.spec.drill: report for report in reports}
    return sorted(latest.values(), key=lambda report: report.metadata.created_at or "")


def find_report(reports: Sequence[DrillReportView], name: str) -> DrillReportView:
    """Find a report by name, or the latest report of a drill. Raises NotFound."""
    matches = [r for r in reports if r.metadata.name == name] or [r for r in reports if r.spec.drill == name]
    if not matches:
        raise NotFound(f"no report for {name!r}", hint="run infctl drill report to list them")
    return matches[-1]


@dataclass(frozen=True, slots=True)
class Runner:
    """The running drill and its process."""

    drill: str
    process: ProcessRecord


@contextlib.contextmanager
def hold_drill_lock(drill: str) -> Iterator[None]:
    """Hold the drill lock. Raises Conflict if another drill has it."""
    folder().mkdir(mode=0o700, parents=True, exist_ok=True)
    with open(folder() / "running", "a+", encoding="utf-8") as file:
        try:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise Conflict(
                "another drill is running", reason="DrillRuns", hint="stop it with infctl drill abort"
            ) from None
        file.truncate(0)
        process = {"name": drill, "pid": os.getpid(), "start": start_ticks(os.getpid()), "boot": boot_id()}
        file.write(json.dumps(process))
        file.flush()
        try:
            yield
        finally:
            file.truncate(0)


def find_running_drill() -> Runner | None:
    """Return the holder of the drill lock, if any."""
    try:
        with open(folder() / "running", encoding="utf-8") as file:
            try:
                fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
            except BlockingIOError:
                process = ProcessRecord(**json.loads(file.read()))
                return Runner(process.name, process)
    except OSError, ValueError, TypeError:
        return None
    return None
