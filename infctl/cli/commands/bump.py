"""`infctl bump`: fence a group's current launch, even if its node daemon is down."""

import asyncio
from typing import Annotated, Any

import typer

from infctl.cli import io
from infctl.cli.confirmation import ConfirmFlags, Risk, confirm_change
from infctl.cli.options import ClusterFlags, Confirm, Reason, Yes
from infctl.cli.progress import parse_target, print_progress
from infctl.cli.runner import run_async
from infctl.cli.tree import leaf
from infctl.client.connect import open_cluster
from infctl.client.ops.intents import find_unresponsive
from infctl.client.query.wait import wait_for
from infctl.view.explain.wait_condition import READY, WaitCondition
from infctl.view.kinds import Kind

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
    target: Annotated[str, typer.Argument(metavar="group/NAME", show_default=False)],
    fence_only: Annotated[
        bool, typer.Option("--fence-only", help="Re-register the launch without stopping it.")
    ] = False,
    reason: Reason = "",
    wait: Annotated[
        bool, typer.Option("--wait/--no-wait", " /--detach", help="Wait until the group is ready again.")
    ] = True,
    yes: Yes = False,
    confirm: Confirm = "",
) -> None:
    group = parse_target(target, "group").partition("/")[2]
    run_async(_bump(group, fence_only, ConfirmFlags(reason, yes, confirm), wait, cluster_flags))


async def _bump(
    group: str, fence_only: bool, confirm_flags: ConfirmFlags, wait: bool, cluster_flags: ClusterFlags
) -> None:
    from infctl.client.ops.bump import bump, read_launch

    cluster_target = cluster_flags.resolve()
    async with open_cluster(cluster_target) as (store, keys):
        fence_target = await read_launch(store, keys, group)
        node = fence_target.spec.node
        launch = fence_target.generation.launch
        is_daemon_down = bool(await find_unresponsive(store, keys, [node]))
        io.err(f"bump group/{group}: generation {fence_target.generation.generation}, launch {launch} on node/{node}")
        if fence_only:
            io.err("  it gets no new requests until its daemon re-registers it; nothing is stopped")
        else:
            io.err("  the launch ends immediately: streams migrate to other groups and the daemon restarts it")
        if is_daemon_down:
            io.err(f"  the daemon on node/{node} is not responding: the fence still applies, the rest waits for it")
        reason = confirm_change(f"Bump group/{group}?", Risk.MEDIUM, f"group/{group}", confirm_flags, cluster_target)
        generation = await bump(store, keys, fence_target, fence_only=fence_only, reason=reason)
        io.out(f"group/{group} {'fenced' if fence_only else 'bumped'} (generation {generation})")
        io.flush()
        if is_daemon_down or not wait:
            return
        timers = fence_target.spec.restart
        timeout = 60.0 if fence_only else 60.0 + timers.max_delay + timers.longest_load + timers.canary_deadline
        io.err("Ctrl-C stops watching; the bump stays in effect.")
        try:
            conditions = {(Kind.GROUP, group): WaitCondition(READY, generation=generation)}
            await wait_for(store, keys, conditions, timeout, print_progress)
        except asyncio.CancelledError:
            io.err(f"detached; the bump stays in effect. Check: infctl explain endpoint/{group}")
            raise
        io.out(f"group/{group} is ready again")
