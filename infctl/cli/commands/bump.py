"""`infctl bump`: fence a group's current launch, even if its node daemon is down."""

import asyncio
from typing import Annotated, Any

import typer

from infctl.cli import io
from infctl.cli.confirmation import ConfirmFlags, Risk, confirm_change, warn_downtime
from infctl.cli.multi_target import confirmation_word, run_each, targets_of
from infctl.cli.options import ClusterFlags, Confirm, DryRun, Reason, Yes
from infctl.cli.progress import print_progress
from infctl.cli.runner import run_async
from infctl.cli.tree import leaf
from infctl.client.connect import open_cluster
from infctl.client.ops.bump import bump as bump_launch
from infctl.client.ops.bump import read_launch
from infctl.client.ops.intents import find_unresponsive
from infctl.client.query.wait import wait_for
from infctl.client.state.read import read_prefixes
from infctl.store.fence import FenceTarget
from infctl.view.explain.wait_condition import READY, WaitCondition
from infctl.view.kinds import Kind
from infctl.view.state import downtime

HELP = """Take the streams off a group whose node hangs. It works even if the node daemon is down.

This fences the group's current launch: it registers a new generation in etcd, so gateways treat the launch as ended.
Its streams migrate to other groups in the pool at once, and the daemon restarts the group as soon as it can. With
--fence-only, nothing is stopped and no stream migrates; the same launch receives new requests again once its daemon has
re-registered it.

\b
Examples:
  infctl bump group/llama-a -m "node is hung"
  infctl bump group/llama-a --fence-only --yes
"""


def command() -> Any:
    return leaf("bump", bump, HELP)


def bump(
    cluster_flags: ClusterFlags,
    target: Annotated[list[str], typer.Argument(metavar="group/NAME...", show_default=False)],
    fence_only: Annotated[
        bool, typer.Option("--fence-only", help="Re-register the launch without stopping it.")
    ] = False,
    reason: Reason = "",
    wait: Annotated[
        bool, typer.Option("--wait/--no-wait", " /--detach", help="Wait until the group is ready again.")
    ] = True,
    dry_run: DryRun = False,
    yes: Yes = False,
    confirm: Confirm = "",
) -> None:
    targets = targets_of(target, "group")
    run_async(_bump(targets, fence_only, ConfirmFlags(reason, yes, confirm), cluster_flags, wait=wait, dry_run=dry_run))


async def _bump(
    targets: list[str],
    fence_only: bool,
    confirm_flags: ConfirmFlags,
    cluster_flags: ClusterFlags,
    *,
    wait: bool,
    dry_run: bool,
) -> None:
    cluster_target = cluster_flags.resolve()
    async with open_cluster(cluster_target) as (store, keys):
        launches = {target: await read_launch(store, keys, target.removeprefix("group/")) for target in targets}
        specs = [launch.spec for launch in launches.values()]
        unresponsive = await find_unresponsive(store, keys, {spec.node for spec in specs})
        for launch in launches.values():
            _show_plan(launch, fence_only=fence_only, is_daemon_down=launch.spec.node in unresponsive)
        how_long = "until its group has registered again" if fence_only else downtime.UNTIL_RESTARTED
        snapshot = await read_prefixes(store, keys, downtime.PREFIXES)
        warn_downtime(downtime.forecast_downtime(snapshot, {spec.name: how_long for spec in specs}))
        if dry_run:
            return
        question = f"Bump {', '.join(targets)}?"
        reason = confirm_change(question, Risk.MEDIUM, confirmation_word(targets), confirm_flags, cluster_target)
        conditions = {}

        async def bump_group(target: str) -> None:
            spec = launches[target].spec
            generation = await bump_launch(store, keys, launches[target], fence_only=fence_only, reason=reason)
            io.out(f"{target} {'fenced' if fence_only else 'bumped'} (generation {generation})")
            io.flush()
            if spec.node not in unresponsive:
                conditions[Kind.GROUP, spec.name] = WaitCondition(READY, generation=generation)

        await run_each(targets, bump_group)
        if not conditions or not wait:
            return
        timers = [spec.restart for spec in specs]
        start_seconds = max(timer.max_delay + timer.longest_load + timer.canary_deadline for timer in timers)
        io.err("Ctrl-C stops watching; the bump stays in effect.")
        try:
            await wait_for(store, keys, conditions, 60.0 if fence_only else 60.0 + start_seconds, print_progress)
        except asyncio.CancelledError:
            io.err(f"detached; the bump stays in effect. Check: infctl explain endpoint/{specs[0].name}")
            raise
        for _, group in conditions:
            io.out(f"group/{group} is ready again")


def _show_plan(launch: FenceTarget, *, fence_only: bool, is_daemon_down: bool) -> None:
    node = launch.spec.node
    current = launch.generation
    io.err(f"bump group/{launch.spec.name}: generation {current.generation}, launch {current.launch} on node/{node}")
    if fence_only:
        io.err("  it gets no new requests until its daemon re-registers it; nothing is stopped")
    else:
        io.err("  the launch ends immediately: streams migrate to other groups and the daemon restarts it")
    if is_daemon_down:
        io.err(f"  the daemon on node/{node} is not responding: the fence still applies, the rest waits for it")
