"""`infctl rollout`: follow and control how a pool's groups are replaced."""

from collections.abc import Callable
from datetime import datetime
from typing import Annotated, Any

import msgspec
import typer

from infctl.cli import io
from infctl.cli.commands.restart import plan_restarts, run_restarts
from infctl.cli.confirmation import ConfirmFlags, Risk, confirm_change
from infctl.cli.options import (
    ClusterFlags,
    Confirm,
    DryRun,
    NoHeaders,
    Pool,
    Reason,
    TableFormat,
    TextFormat,
    Timeout,
    Wait,
    Yes,
    check_output,
)
from infctl.cli.output.data import print_json, print_yaml
from infctl.cli.output.table import print_cells
from infctl.cli.pool_session import open_pool
from infctl.cli.progress import parse_duration
from infctl.cli.runner import run_async
from infctl.cli.tree import Entry, LazyGroup, leaf
from infctl.client.ops import pool_changes
from infctl.client.ops.change_note import split_change
from infctl.client.ops.diff import changes
from infctl.client.ops.pool_changes import pause, promote, resume
from infctl.client.query.revisions import revisions
from infctl.view.models.resources import as_list
from infctl.view.reports.revisions import HEADS, row
from infctl.view.state.rollout import templated

HELP = "Follow and control rollouts. Applying a pool with a changed template starts one."

STATUS = """Follow a rollout until every replica is ready with the latest template.

Exit code 0: complete; 1: it failed, was reverted, or someone changed the template again; 4: not finished in time, or
with --no-wait not finished yet.

\b
Examples:
  infctl apply -f pool.yaml && infctl rollout status pool/llama --timeout 30m
  infctl rollout status pool/llama --no-wait -o json
"""

HISTORY = """List a pool's recent revisions, who changed which values and why, and how each rollout ended.

Secrets in flags and all values of `env` are left out.

\b
Examples:
  infctl rollout history pool/llama
  infctl rollout history pool/llama -o yaml
"""

PAUSE = """Stop replacing old groups until `infctl rollout resume`. A template that is applied meanwhile waits, too.

Scaling and the replacement of lost groups continue.

\b
Examples:
  infctl rollout pause pool/llama -m "latency looks odd"
"""

RESUME = """Continue a paused rollout. If it is not paused, but has failed or was reverted, try it again.

That also ends the pool's back-offs, from hosts on which it has failed and after failed starts.

\b
Examples:
  infctl rollout resume pool/llama && infctl rollout status pool/llama
"""

PROMOTE = """Accept the canary groups, so that the new template rolls out to the rest of the pool.

\b
Examples:
  infctl rollout promote pool/llama -m "evals passed"
"""

UNDO = """Put an earlier template back into the pool's spec, and follow its rollout.

The default is the last revision that completed before the current one. Its `model`, `aliases`, `canary` and `kvStore`
come back too; replica counts stay as they are. An undo ends a pause and needs no promotion. Change your file too, or
the next `infctl apply` brings its template back.

\b
Examples:
  infctl rollout undo pool/llama
  infctl rollout undo pool/llama --to-revision 3 --yes --detach
"""

RESTART = """Restart all groups of a pool while it keeps serving.

Replicas are replaced by a rollout. Hand-written groups then restart one after the other, as with `infctl restart`;
drained ones stay stopped. It warns first if the pool has too few groups to keep serving.

\b
Examples:
  infctl rollout restart pool/llama -m "new SGLang"
  infctl rollout restart pool/llama --outdated --yes
"""


def command() -> Any:
    def entry(name: str, summary: str, callback: Callable[..., None], help: str) -> tuple[str, Entry]:
        return name, (summary, lambda: leaf(name, callback, help))

    commands = [
        entry("status", "Follow a rollout; exit with 0 once it is complete.", status, STATUS),
        entry("history", "List a pool's revisions.", history, HISTORY),
        entry("pause", "Stop replacing old groups.", _build_control("pause"), PAUSE),
        entry("resume", "Continue a paused rollout, or retry a failed one.", _build_control("resume"), RESUME),
        entry("promote", "Accept the canary groups.", _build_control("promote"), PROMOTE),
        entry("undo", "Go back to an earlier template.", undo, UNDO),
        entry("restart", "Restart all groups of a pool, while it keeps serving.", restart, RESTART),
    ]
    synonyms = {"rollback": "undo", "revert": "undo", "abort": "undo", "retry": "resume", "watch": "status"}
    return LazyGroup("rollout", help=HELP, synonyms=synonyms, sections={"Commands": dict(commands)})


def status(
    cluster_flags: ClusterFlags,
    target: Pool,
    wait: Annotated[bool, typer.Option("--wait/--no-wait", help="Follow it until it ends.")] = True,
    timeout: Timeout = "1h",
    output: TextFormat = "text",
) -> None:
    seconds = parse_duration(timeout, "--timeout")

    async def run() -> None:
        async with open_pool(target, output, cluster_flags) as pool:
            templated(pool.snapshot, pool.name)
            await pool.follow(seconds if wait else 0.0)

    run_async(run())


def history(
    cluster_flags: ClusterFlags, target: Pool, output: TableFormat = "table", no_headers: NoHeaders = False
) -> None:
    check_output(output, "table", "json", "yaml")

    async def run() -> None:
        async with open_pool(target, "text", cluster_flags) as pool:
            pool_revisions = revisions(pool.snapshot, pool.name)
            if output != "table":
                listing = as_list("Revision", msgspec.to_builtins(pool_revisions), pool.snapshot.revision)
                (print_json if output == "json" else print_yaml)(listing)
            elif pool_revisions:
                now = datetime.now().astimezone()
                print_cells(
                    HEADS, [row(revision, now) for revision in pool_revisions], headers=not no_headers, flex=True
                )
            else:
                io.err(f"{pool.address} has no revisions yet")

    run_async(run())


def _build_control(verb: str) -> Callable[..., None]:
    """Build `pause`, `resume` or `promote`, which change only the pool's rollout record."""

    def control(
        cluster_flags: ClusterFlags, target: Pool, reason: Reason = "", yes: Yes = False, output: TextFormat = "text"
    ) -> None:
        decide = {"pause": pause, "resume": resume, "promote": promote}[verb]

        async def run() -> None:
            async with open_pool(target, output, cluster_flags) as pool:
                question = f"{verb.title()} the rollout of {pool.address}?"
                await pool.change(decide(pool.snapshot, pool.name), question, ConfirmFlags(reason, yes))

        run_async(run())

    return control


def undo(
    cluster_flags: ClusterFlags,
    target: Pool,
    revision: Annotated[
        int | None, typer.Option("--to-revision", metavar="N", min=1, help="Revision from `infctl rollout history`.")
    ] = None,
    wait: Wait = True,
    timeout: Timeout = "1h",
    dry_run: DryRun = False,
    reason: Reason = "",
    yes: Yes = False,
    confirm: Confirm = "",
    output: TextFormat = "text",
) -> None:
    seconds = parse_duration(timeout, "--timeout")

    async def run() -> None:
        async with open_pool(target, output, cluster_flags) as pool:
            change = pool_changes.undo(pool.snapshot, pool.name, revision or 0)
            if change.spec:
                for field_change in changes(pool.pool, change.spec):
                    for value in split_change(field_change):
                        io.err(io.printable(str(value)))
            question = f"{pool.address} will be {change.outcome}. Continue?"
            await pool.change(change, question, ConfirmFlags(reason, yes, confirm), dry_run=dry_run)
            if wait and not dry_run:
                await pool.follow(seconds)

    run_async(run())


def restart(
    cluster_flags: ClusterFlags,
    target: Pool,
    outdated: Annotated[bool, typer.Option("--outdated", help="Restart only groups that run an older spec.")] = False,
    below_min: Annotated[
        bool, typer.Option("--allow-below-min", help="Restart hand-written groups even below minReady.")
    ] = False,
    wait: Wait = True,
    timeout: Annotated[str, typer.Option("--timeout", metavar="TIME", help="Time to wait for the replicas.")] = "1h",
    dry_run: DryRun = False,
    reason: Reason = "",
    yes: Yes = False,
    confirm: Confirm = "",
    output: TextFormat = "text",
) -> None:
    seconds = parse_duration(timeout, "--timeout")

    async def run() -> None:
        async with open_pool(target, output, cluster_flags) as pool:
            snapshot = pool.snapshot
            store = pool.store
            keys = pool.keys
            confirmed_reason = ""
            change = pool_changes.restart(snapshot, pool.name) if pool.pool.roles and not outdated else None
            groups = pool_changes.restarted_in_place(snapshot, pool.name, outdated=outdated)
            plans = await plan_restarts(store, keys, groups, below_min=below_min, wait=wait, later=bool(change))
            if not (change or plans):
                return io.out(f"{pool.address} has no {'outdated ' if outdated else ''}groups to restart")
            if change:
                pool.announce(change)
            if not dry_run:
                question = f"Restart {'these' if outdated else 'all'} groups of {pool.address}?"
                confirmed_reason = confirm_change(
                    question, Risk.MEDIUM, pool.address, ConfirmFlags(reason, yes, confirm), pool.place
                )
            if change:
                await pool.write(change, confirmed_reason, dry_run=dry_run)
                if wait and not dry_run:
                    if plans:
                        io.err("Keep this command running: it restarts the hand-written groups after the replicas.")
                    await pool.follow(seconds)
            if not dry_run:
                await run_restarts(store, keys, plans, confirmed_reason, below_min=below_min, wait=wait)

    run_async(run())
