"""`infctl node`: diagnose the local host. Needs neither a cluster nor a daemon."""

import json
from pathlib import Path
from typing import Annotated, Any

import typer

from infctl.cli import io
from infctl.cli.options import NvmlLibrary, TableFormat, check_output
from infctl.cli.output.data import print_json, print_yaml
from infctl.cli.output.table import print_cells
from infctl.cli.progress import parse_duration
from infctl.cli.runner import run_async
from infctl.cli.tree import LazyGroup, leaf
from infctl.client.diagnose.host_doctor import DoctorOptions, examine
from infctl.domain.errors import UsageError
from infctl.view.doctor.host_report import (
    HEADS,
    PROBE_HEADS,
    HostCheckView,
    HostReportView,
    hints,
    host_report,
    probe_rows,
    rows,
    summary,
)
from infctl.view.models.base import as_document
from infctl.view.wrap import hang

HELP = "Diagnose this host. Needs no cluster."

DOCTOR = """Diagnose the GPUs of this host. Needs neither etcd nor a daemon, and changes nothing.

Checks the driver, NVML (in a subprocess, with a deadline), each GPU, the kernel log since boot, processes stuck in the
driver, and disk space for logs. --canary 2 also runs a matrix multiplication on each GPU, and --canary 3 adds an
all-reduce across all of them; both run only on idle GPUs. Prints each probe's raw result, then the
checks. Exit code 0: no check is bad; 1: at least one is.

\b
Examples:
  infctl node doctor
  infctl node doctor --report gpus.json
  infctl node doctor -o json | jq '.checks[] | select(.answer == "bad")'
  infctl node doctor --canary 3 --python /opt/sglang/bin/python
"""

SYNONYMS = {"check": "doctor", "diag": "doctor", "diagnose": "doctor", "health": "doctor"}
_SLOW_STEP_S = 1.0  # seconds before a slow step is reported


def command() -> Any:
    return LazyGroup(
        "node",
        help=HELP,
        synonyms=SYNONYMS,
        sections={"Commands": {"doctor": ("Diagnose the GPUs of this host.", lambda: leaf("doctor", doctor, DOCTOR))}},
    )


def doctor(
    output: TableFormat = "table",
    deadline: Annotated[
        str, typer.Option("--deadline", metavar="TIME", help="Timeout for driver queries, e.g. 30s.")
    ] = "30s",
    canary: Annotated[
        int, typer.Option("--canary", metavar="2|3", help="Also test each GPU (2), then all GPUs together (3).")
    ] = 0,
    canary_deadline: Annotated[
        str, typer.Option("--canary-deadline", metavar="TIME", help="Timeout for each canary level.")
    ] = "2m",
    python: Annotated[
        str, typer.Option("--python", metavar="FILE", help="Python with torch installed, such as the engine's.")
    ] = "",
    kernel_log: Annotated[
        str, typer.Option("--kernel-log", metavar="FILE", help="Read this file instead of /dev/kmsg; dmesg text works.")
    ] = "",
    library: NvmlLibrary = "",
    env: Annotated[
        list[str] | None, typer.Option("--env", metavar="NAME=VALUE", help="Set a variable for the canaries.")
    ] = None,
    report: Annotated[
        str, typer.Option("--report", metavar="FILE", help="Also save everything as JSON, to attach to a bug report.")
    ] = "",
) -> None:
    check_output(output, "table", "json", "yaml")
    if canary not in (0, 2, 3):
        raise UsageError(f"--canary: invalid level {canary}", hint="2 tests each GPU; 3 also tests all GPUs together")
    if not all(pair.partition("=")[0] and "=" in pair for pair in env or ()):
        raise UsageError("--env: expected NAME=VALUE", hint="--env NCCL_P2P_DISABLE=1")
    options = DoctorOptions(
        deadline=parse_duration(deadline),
        canary=canary,
        canary_deadline=parse_duration(canary_deadline),
        python=python,
        kernel_log=kernel_log,
        library=library,
        more=[f"--env={pair}" for pair in env or ()],
    )
    view = _examine(options)
    if output == "table":
        _show(view)
    else:
        (print_json if output == "json" else print_yaml)(as_document(view))
    if report:
        _save(view, report)
    if view.answer == "bad":
        raise typer.Exit(1)


def _save(view: HostReportView, file: str) -> None:
    try:
        Path(file).write_text(json.dumps(as_document(view), indent=1) + "\n")
    except OSError as error:
        raise UsageError(f"cannot write {file}: {error.strerror}") from None
    io.err(f"saved {file}; it has the host's name, the GPUs' UUIDs and the driver's log lines")


def _examine(options: DoctorOptions) -> HostReportView:
    def show_progress(step: str) -> None:
        if io.is_tty(io.stderr()):
            io.err(io.paint(f"· {io.printable(step)}", "dim", io.stderr()))

    report = run_async(examine(options, show_progress, _SLOW_STEP_S))
    checks = [
        HostCheckView(
            check=check.check,
            answer=check.answer,  # type: ignore[arg-type]
            gpu=check.gpu or None,
            message=check.message,
            hint=check.hint or None,
        )
        for check in report.checks
    ]
    return host_report(report.host, report.took_ms, checks, report.raw)


def _show(view: HostReportView) -> None:
    if probes := probe_rows(view):
        print_cells(PROBE_HEADS, probes, headers=True, flex=True)
        io.out()
    print_cells(HEADS, rows(view), headers=True, flex=True)
    if advice := hints(view):
        io.out("\nWhat to do")
        for hint in advice:
            for line in hang("  ", io.printable(hint), "    ", io.width()):
                io.out(line)
    io.out(f"\n{io.printable(summary(view))}")
