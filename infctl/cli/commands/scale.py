"""`infctl scale`: change the number of a pool's replicas."""

from typing import Annotated, Any

import typer

from infctl.cli.confirmation import ConfirmFlags
from infctl.cli.options import BelowMin, ClusterFlags, Confirm, DryRun, Pool, Reason, TextFormat, Timeout, Wait, Yes
from infctl.cli.pool_session import open_pool
from infctl.cli.progress import parse_duration
from infctl.cli.runner import run_async
from infctl.cli.tree import leaf
from infctl.client.ops import pool_changes
from infctl.domain.errors import UsageError

HELP = """Change the number of a pool's replicas, and wait until they are ready. Surplus groups are drained first.

For a pool that autoscales, change its limits with --min and --max. The next `infctl apply` sets the numbers to those in
its file. Exit code 4: the wait timed out, but the controller goes on scaling.

\b
Examples:
  infctl scale pool/llama --replicas 6
  infctl scale pool/llama --role decode --replicas 4 --yes --detach
  infctl scale pool/llama --min 2 --max 12
"""


def command() -> Any:
    return leaf("scale", scale, HELP)


def scale(
    cluster_flags: ClusterFlags,
    target: Pool,
    replicas: Annotated[int | None, typer.Option("--replicas", metavar="N", min=0, help="Number of groups.")] = None,
    minimum: Annotated[
        int | None, typer.Option("--min", metavar="N", min=0, help="Fewest groups that autoscaling keeps.")
    ] = None,
    maximum: Annotated[
        int | None, typer.Option("--max", metavar="N", min=1, help="Most groups that autoscaling starts.")
    ] = None,
    role: Annotated[
        str, typer.Option("--role", metavar="unified|prefill|decode", help="Role to scale. Default: unified.")
    ] = "",
    below_min: BelowMin = False,
    wait: Wait = True,
    timeout: Timeout = "1h",
    dry_run: DryRun = False,
    reason: Reason = "",
    yes: Yes = False,
    confirm: Confirm = "",
    output: TextFormat = "text",
) -> None:
    if (replicas is None) == (minimum is None and maximum is None):
        raise UsageError("pass either --replicas, or --min and --max")
    seconds = parse_duration(timeout, "--timeout")

    async def run() -> None:
        async with open_pool(target, output, cluster_flags) as pool:
            change = pool_changes.scale(pool.snapshot, pool.name, role, replicas, minimum, maximum, below_min=below_min)
            question = f"{pool.address} will be {change.outcome}. Continue?"
            await pool.change(change, question, ConfirmFlags(reason, yes, confirm), dry_run=dry_run)
            if wait and not dry_run:
                await pool.follow(seconds, scaling=True)

    run_async(run())
