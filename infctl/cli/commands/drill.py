"""`infctl drill`: inject a fault and verify the recovery guarantees."""

import secrets
import signal
import time
from dataclasses import replace
from datetime import datetime
from typing import Annotated, Any

import typer

from infctl.cli import io
from infctl.cli.commands.dev import Engine, parse_engine
from infctl.cli.commands.drill_check import command as check_command
from infctl.cli.commands.drill_check import print_note
from infctl.cli.confirmation import ConfirmFlags, Risk, confirm_change, warn_downtime
from infctl.cli.options import ClusterFlags, NoHeaders, Reason, TableFormat, Yes, check_output
from infctl.cli.output.data import print_json, print_lines, print_yaml
from infctl.cli.output.table import print_cells
from infctl.cli.runner import run_async
from infctl.cli.tree import LazyGroup, leaf
from infctl.client.drill.history import find_report, find_running_drill, hold_drill_lock, last_of_each, load_all, save
from infctl.client.drill.inventory import read_inventory
from infctl.client.drill.parity import ParityRun
from infctl.client.drill.run import DrillRun
from infctl.client.drill.target import DrillTarget, is_dev, open_dev_target, open_fresh_target, open_live_target
from infctl.client.local.processes import send
from infctl.client.state.read import read_prefixes
from infctl.config.documents.drill import find, shipped
from infctl.domain.drill.model import Drill, Which, for_live, for_slow_engine
from infctl.domain.drill.model import untimed as without_times
from infctl.domain.drill.outcome import Outcome
from infctl.domain.drill.plan import PlanRefusal, aim, draw_faults
from infctl.domain.errors import Conflict, DeadlineExceeded, InfctlError, UsageError
from infctl.view.drill.html import page
from infctl.view.drill.junit import junit
from infctl.view.drill.listing import as_documents
from infctl.view.drill.report import DrillReportView
from infctl.view.drill.report import report as build_report
from infctl.view.drill.trend import trends
from infctl.view.humanize import age
from infctl.view.models.base import as_document
from infctl.view.models.resources import as_list
from infctl.view.state import downtime

HELP = """Inject a fault and verify the recovery guarantees.

A drill runs its own clients, injects a fault, reverts it and reports a verdict. It passes if no token was lost or
repeated, every response is complete, pauses stayed within their limits, the groups are ready again and nothing leaked.
"""
SYNONYMS = {"list": "ls", "get": "ls", "start": "run", "stop": "abort", "cancel": "abort", "history": "report"}

LS = """List the drills and their latest results.

\b
Examples:
  infctl drill ls
  infctl drill ls -o json
"""

RUN = """Run drills on the dev cluster, a temporary cluster (--fresh) or a live cluster.

A live cluster's policy must allow drills. There, a drill runs on one pool alongside real traffic, uses only faults that
the daemons inject, and stops when an error budget of `infctl slo` is exhausted. Ctrl-C stops a drill and reverts its
fault. Exit code 1: a guarantee was violated or the drill was stopped.

The drill `parity` compares the gateway's answers with the engine's own. It affects no other request, so it runs on any
cluster, whatever the policy, and without confirmation.

\b
Examples:
  infctl drill run kill-rank
  infctl drill run parity
  infctl drill run --all --fresh
  infctl drill run two-at-once --seed 7
  infctl drill run --all --fresh --untimed
  infctl drill run kill-rank --context prod --pool llama --dry-run
"""

REPORT = """Show drill results: the trend of all drills, or the details of one run.

Without a name, json, junit and html contain the latest run of each drill. The HTML page is self-contained.

\b
Examples:
  infctl drill report
  infctl drill report kill-rank
  infctl drill report -o html > drills.html
  infctl drill report -o junit > drills.xml
"""

ABORT = """Stop the drill running on this machine, and wait until its fault is reverted.

\b
Examples:
  infctl drill abort
"""

ABORT_TIMEOUT_S = 90.0
EXIT_INTERRUPTED = 130
MAX_RETRIES = 2  # retries: on a busy machine the streams may finish before the fault hits them


def command() -> Any:
    return LazyGroup(
        "drill",
        help=HELP,
        synonyms=SYNONYMS,
        sections={
            "Commands": {
                "ls": ("List the drills and their latest results.", lambda: leaf("ls", ls, LS)),
                "run": ("Run drills and check the results.", lambda: leaf("run", run, RUN)),
                "check": ("Check a running model, and write one report.", check_command),
                "report": ("Show drill results.", lambda: leaf("report", report, REPORT)),
                "abort": ("Stop the running drill.", lambda: leaf("abort", abort, ABORT)),
            }
        },
    )


def ls(
    output: TableFormat = "table",
    no_headers: NoHeaders = False,
) -> None:
    check_output(output, "table", "json", "yaml")
    documents = as_documents(shipped().values(), load_all())
    if output != "table":
        (print_json if output == "json" else print_yaml)(documents)
        return
    now = datetime.now().astimezone()
    rows = []
    for document in documents["items"]:
        last_run = document["status"]
        rows.append(
            (
                document["metadata"]["name"],
                last_run["verdict"] or "-",
                age(last_run["at"], now),
                document["spec"]["title"],
            )
        )
    print_cells(("NAME", "LAST", "AGE", "TITLE"), rows, headers=not no_headers, flex=True)


def run(
    cluster_flags: ClusterFlags,
    names: Annotated[list[str] | None, typer.Argument(metavar="[NAME]...", show_default=False)] = None,
    run_all: Annotated[bool, typer.Option("--all", help="Run every drill in turn.")] = False,
    fresh: Annotated[bool, typer.Option("--fresh", help="Use a temporary cluster.")] = False,
    engine: Engine = "sim",
    untimed: Annotated[bool, typer.Option("--untimed", help="Skip timing checks, for busy machines.")] = False,
    seed: Annotated[int | None, typer.Option("--seed", min=0, help="Random seed. Default: random.")] = None,
    pool: Annotated[
        str, typer.Option("--pool", metavar="NAME", help="Pool of a live cluster. Default: the only pool.")
    ] = "",
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Show the targets without injecting faults.")] = False,
    reason: Reason = "",
    yes: Yes = False,
    output: Annotated[str, typer.Option("-o", "--output", metavar="text|json", help="Output format.")] = "text",
) -> None:
    check_output(output, "text", "json")
    if bool(names) == run_all:
        raise UsageError("name the drills to run or pass --all" + (", not both" if run_all else ""))
    if dry_run and fresh:
        raise UsageError("--dry-run needs an existing cluster and cannot be combined with --fresh")
    drills = list(shipped().values()) if run_all else [find(name) for name in names or ()]
    engine_kind = parse_engine(engine)
    if untimed:
        drills = [without_times(drill) for drill in drills]
    if engine_kind.value != "sim":
        drills = [for_slow_engine(drill) for drill in drills]

    async def run_on_cluster() -> int:
        with hold_drill_lock(", ".join(drill.name for drill in drills)):
            if fresh:
                code = 0
                # the relays that simulate network faults would disturb the other drills, and so would a controller
                kinds = ("request_store", "paired", "kv_store", "replicated", "wired", "single")
                needs = [{kind: getattr(drill, kind) for kind in kinds} for drill in drills]
                for options in sorted({tuple(need.items()) for need in needs}):
                    batch = [drill for drill, need in zip(drills, needs, strict=True) if need == dict(options)]
                    if code != EXIT_INTERRUPTED:
                        async with open_fresh_target(engine_kind, print_note, **dict(options)) as target:
                            code = max(code, await _run_drills(batch, target, seed, output == "json"))
                return code
            cluster_target = cluster_flags.resolve()
            live = not is_dev(cluster_target)
            harmless = all(drill.parity for drill in drills)
            async with (
                open_live_target(cluster_target, pool, harmless=harmless)
                if live
                else open_dev_target(cluster_target) as target
            ):
                if live or dry_run:
                    await _show_targets(drills, target, seed or 0)
                if dry_run:
                    return 0
                if harmless:
                    target = replace(target, reason=reason or target.reason)
                elif live:
                    question = f"Inject this fault in {target.where}, alongside real traffic?"
                    confirmed_reason = confirm_change(
                        question, Risk.MEDIUM, target.pool, ConfirmFlags(reason, yes), cluster_target
                    )
                    target = replace(target, reason=confirmed_reason or target.reason)
                batch = [for_live(drill, exact=target.exact) for drill in drills] if live else drills
                return await _run_drills(batch, target, seed, output == "json")

    raise typer.Exit(run_async(run_on_cluster()))


async def _show_targets(drills: list[Drill], target: DrillTarget, seed: int) -> None:
    """Print what each fault would hit now. Raises Conflict if a fault cannot be injected."""
    inventory = await read_inventory(target)
    for drill in drills:
        for fault in draw_faults(drill, seed):
            hit = aim(fault, inventory, drill.limits.groups)
            if isinstance(hit, PlanRefusal):
                raise Conflict(f"drill {drill.name}: {hit.why}", reason="DrillRefused", hint=hit.hint)
            alternative = ""
            if hit.groups:
                alternative = f", or of whichever group is {'busiest' if hit.moves else 'least busy'} by then"
            io.err(f"{drill.name}: {fault.act} {io.printable(hit.what)}{alternative}")
            if fault.which is Which.ONLY:
                snapshot = await read_prefixes(target.store, target.keys, downtime.PREFIXES)
                warn_downtime(downtime.forecast_downtime(snapshot, dict.fromkeys(hit.groups, downtime.UNTIL_RESTARTED)))


async def _run_drills(drills: list[Drill], target: DrillTarget, seed: int | None, as_json: bool) -> int:
    """Run the drills in turn and return the exit code."""

    async def run_drill(drill: Drill, seed: int) -> Outcome:
        if drill.parity:
            return await ParityRun(drill, target, print_note).play()
        return await DrillRun(drill, target, print_note, seed).play()

    code = 0
    for drill in drills:
        run_seed = secrets.randbelow(10_000) if seed is None else seed
        print_note(f"drill {drill.name}: {drill.title}" + (f" (--seed {run_seed})" if drill.draw else ""))
        try:
            outcome = await run_drill(drill, run_seed)
            for _ in range(MAX_RETRIES if not drill.promise.timed else 0):
                if outcome.proves or outcome.interrupted:
                    break
                print_note("inconclusive; running it again")
                outcome = await run_drill(drill, run_seed)
        except InfctlError as error:
            if len(drills) == 1:
                raise
            io.err(f"error: {error.message}")
            code = 1
            continue
        drill_report = build_report(outcome)
        save(drill_report)
        if as_json:
            print_lines([as_document(drill_report)])
        else:
            show(drill_report)
        io.flush()
        if drill_report.status.verdict != "passed":
            code = 1
        if outcome.interrupted:
            return EXIT_INTERRUPTED
    return code


def show(drill_report: DrillReportView) -> None:
    """Print the checks and the verdict."""
    status = drill_report.status
    for check in status.checks:
        label = io.paint("ok  ", "green") if check.holds else io.paint("FAIL", "red")
        if check.skipped:
            label = io.paint("skip", "yellow")
        io.out(f"  {label} {io.printable(check.name)}: {io.printable(check.seen)}")
        for line in check.detail:
            io.out(f"         {io.printable(line)}")
    style = "green" if status.verdict == "passed" else "red"
    verdict = f"{status.verdict.upper()} {drill_report.spec.drill} in {status.seconds:.0f} s"
    if skipped := [check.name for check in status.checks if check.skipped]:
        verdict += f"; skipped: {io.printable(', '.join(skipped))}"
    io.out(io.paint(verdict, style))


def report(
    name: Annotated[str, typer.Argument(metavar="[DRILL|RUN]", show_default=False)] = "",
    output: Annotated[
        str, typer.Option("-o", "--output", metavar="text|json|junit|html", help="Output format.")
    ] = "text",
) -> None:
    check_output(output, "text", "json", "junit", "html")
    all_reports = load_all()
    reports = [find_report(all_reports, name)] if name else last_of_each(all_reports)
    if output == "json":
        print_json(as_list("DrillReport", [as_document(drill_report) for drill_report in reports]))
    elif not reports:
        io.err("no drill has run on this machine yet: infctl drill run kill-rank")
    elif output == "junit":
        io.out(junit(reports), end="")
    elif output == "html":
        io.out(page(reports, all_reports), end="")
    elif name:
        io.out(f"{reports[0].metadata.name}: {reports[0].spec.title}")
        show(reports[0])
    else:
        _print_trends(all_reports)


def _print_trends(reports: list[DrillReportView]) -> None:
    rows = [
        (trend.drill, trend.last, f"{trend.passed}/{trend.runs}", trend.pause, trend.ready, trend.course)
        for trend in trends(reports)
    ]
    heads = ("NAME", "LAST", "PASSED", "PAUSE", "READY", "PAUSES, OLDEST FIRST")
    print_cells(heads, rows, headers=True, right=(2, 3, 4))


def abort() -> None:
    runner = find_running_drill()
    if runner is None:
        io.out("no drill is running")
        return
    send(runner.process, signal.SIGTERM)
    io.err(f"stopping drill {runner.drill} and reverting its fault")
    deadline = time.monotonic() + ABORT_TIMEOUT_S
    while find_running_drill() is not None:
        if time.monotonic() > deadline:
            raise DeadlineExceeded(f"drill {runner.drill} did not stop within {ABORT_TIMEOUT_S:g} s")
        time.sleep(0.1)
    io.out(f"drill {runner.drill} stopped")
