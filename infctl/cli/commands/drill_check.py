"""`infctl drill check`: run the existing checks and drills on a user's model, and write one report."""

from dataclasses import replace
from datetime import UTC, datetime
from pathlib import Path
from typing import Annotated, Any

import typer

from infctl.cli import io
from infctl.cli.confirmation import ConfirmFlags, Risk, confirm_change
from infctl.cli.options import ClusterFlags, Confirm, DryRun, NvmlLibrary, OutputFile, Reason, Yes
from infctl.cli.runner import run_async
from infctl.cli.tree import leaf
from infctl.client.drill.check_run import CheckPlan, CheckRun, choose_kill
from infctl.client.drill.history import hold_drill_lock
from infctl.client.drill.target import open_live_target
from infctl.client.drill.throughput import STREAMS
from infctl.client.state.read import read_prefixes
from infctl.domain.drill.model import Drill
from infctl.domain.drill.plan import PlanRefusal
from infctl.domain.errors import ConfigError, InfctlError, UsageError
from infctl.view.drill.check_report import PREFIXES, StepView, summarize
from infctl.view.reports.check_steps import KILL, MOVE, PARITY, THROUGHPUT

HELP = """Check a running model, and write one report to attach to a bug report.

It runs `doctor`, `node doctor` (NVML) and the drill `parity` with its move of a stream. It then measures throughput
through a gateway and on the bare engine, kills one rank under traffic, and verifies the KV store. It asks first. A step
that cannot run is skipped with the reason, and one that fails does not stop the others.

The report has versions, GPUs, the model and its flags, but no prompts, answers, keys or environment values. It is also
written after Ctrl-C. If gateways need a key, set INFCTL_API_KEY. Exit code 1: a step failed.

\b
Examples:
  infctl drill check --force
  infctl drill check --force --yes -f report.json
  infctl drill check --context prod --pool llama --dry-run
"""

_COLOURS = {"passed": "green", "measured": "green", "failed": "red"}
_INDENT = " " * 21  # the width of a step's result and name


def command() -> Any:
    return leaf("check", check, HELP)


def check(
    cluster_flags: ClusterFlags,
    pool: Annotated[str, typer.Option("--pool", metavar="NAME", help="Pool to check. Default: the only pool.")] = "",
    file: OutputFile = "",
    force: Annotated[
        bool,
        typer.Option("--force", help="Kill even if the policy does not allow drills or an error budget is exhausted."),
    ] = False,
    nvml_library: NvmlLibrary = "",
    dry_run: DryRun = False,
    reason: Reason = "",
    yes: Yes = False,
    confirm: Confirm = "",
) -> None:
    path = Path(file or f"infctl-check-{datetime.now(UTC):%Y%m%dT%H%M%SZ}.json").resolve()
    if path.exists() and not path.is_file():
        raise UsageError(f"{file} is not a regular file", hint="pass -f report.json")

    async def run_on_cluster() -> int:
        cluster_target = cluster_flags.resolve()
        async with open_live_target(cluster_target, pool, harmless=True) as target:  # `choose_kill` asks the policy
            snapshot = await read_prefixes(target.store, target.keys, PREFIXES)
            kill = await choose_kill(target, snapshot, force=force)
            _show_effects(kill, target.model)
            if dry_run:
                return 0
            with hold_drill_lock("check"):
                confirm_flags = ConfirmFlags(reason, yes, confirm)
                question = f"Check {target.where}?"
                confirmed_reason = confirm_change(question, Risk.MEDIUM, target.pool, confirm_flags, cluster_target)
                target = replace(target, reason=confirmed_reason or "drill check")
                plan = CheckPlan(snapshot=snapshot, kill=kill, path=path, nvml_library=nvml_library)
                return await _play(CheckRun(plan, target, print_note, _show_step), path)

    raise typer.Exit(run_async(run_on_cluster()))


def _show_effects(kill: Drill | PlanRefusal, model: str) -> None:
    io.err(f"throughput: one replica gets up to {STREAMS} more streams, which slow its other requests")
    if isinstance(kill, PlanRefusal):
        io.err(io.printable(f"kill: skipped, because {kill.why}; {kill.hint}"))
    elif kill.single:
        io.err(
            io.printable(
                f"kill: one rank of the only replica is killed; all requests wait until {model} has loaded again"
            )
        )
    else:
        io.err("kill: one rank of the busiest replica is killed; its streams move, and it loads the model again")


async def _play(run: CheckRun, path: Path) -> int:
    """Run the steps and return the exit code."""
    run.write_report()  # a file that cannot be written ends the command before it has disturbed anything
    try:
        await run.play()
    finally:
        results = [step.result for step in run.steps.values()]
        try:
            run.write_report()
        except ConfigError as error:
            hint = "keep the output above, which has each step's result; free disk space, or pass another -f"
            raise InfctlError(error.message, reason="NotWritten", hint=hint) from None
        io.out(f"{summarize(results)}; the report is {io.printable(str(path))}")
    if all(run.steps[name].result == "skipped" for name in (PARITY, MOVE, THROUGHPUT, KILL)):
        io.flush()
        io.err("warning: parity, move, throughput and kill were all skipped, so this run says little about the model")
    return 1 if "failed" in results else 0


def _show_step(step: StepView) -> None:
    label = io.paint(f"{step.result.upper():<8}", _COLOURS.get(step.result, "yellow"))
    io.out(f"{label} {step.name:<11} {io.printable(step.message)}")
    for step_check in step.checks:
        if step_check.result != "passed":
            io.out(_INDENT + io.printable(f"{step_check.result}: {step_check.name}: {step_check.seen}"))
    if step.hint:
        io.out(f"{_INDENT}hint: {io.printable(step.hint)}")
    io.flush()


def print_note(line: str) -> None:
    io.err(io.paint(f"· {io.printable(line)}", "dim", io.stderr()))
