"""`infctl restart`: drain groups one at a time, and start a new launch of each."""

from typing import Annotated, Any

import typer

from infctl.cli import io
from infctl.cli.confirmation import ConfirmFlags, Risk, confirm_change, warn_downtime
from infctl.cli.multi_target import confirmation_word, run_each, targets_of
from infctl.cli.options import BelowMin, ClusterFlags, Confirm, DryRun, Reason, Wait, Yes
from infctl.cli.progress import parse_duration, show_plan, watch_intent
from infctl.cli.runner import run_async
from infctl.cli.tree import leaf
from infctl.client.connect import open_cluster
from infctl.client.ops.drain_plan import DrainPlan, forecast_restarts, make_plan, read_for_plans
from infctl.client.ops.intents import write_intent
from infctl.domain.errors import InfctlError
from infctl.domain.operations.intents import IntentKind
from infctl.ports.store import Store
from infctl.store.codec import decode
from infctl.store.keys import Keys
from infctl.store.records.cluster import GroupSpec

HELP = """Restart a group: let its streams finish as in a drain, then stop and start it. Also clears the `failed` state.

Several groups restart in the order given, each after the one before is ready again. A failure stops the sequence.
With --no-wait all are requested at once, and the pool's disruption budget sets the pace.

With --now, its processes are killed immediately, without waiting for minReady or the disruption budget; its streams
migrate to other groups in the pool.

\b
Examples:
  infctl restart group/llama-a
  infctl restart group/llama-a group/llama-b --deadline 2m --yes
  infctl restart group/llama-a --now --yes
"""


def command() -> Any:
    return leaf("restart", restart, HELP)


def restart(
    cluster_flags: ClusterFlags,
    target: Annotated[list[str], typer.Argument(metavar="group/NAME...", show_default=False)],
    deadline: Annotated[
        str,
        typer.Option("--deadline", metavar="TIME", help="Time to stop, e.g. 90s or 15m. Default: the group's setting."),
    ] = "",
    reason: Reason = "",
    now: Annotated[bool, typer.Option("--now", help="Kill it without draining.")] = False,
    below_min: BelowMin = False,
    wait: Wait = True,
    dry_run: DryRun = False,
    yes: Yes = False,
    confirm: Confirm = "",
) -> None:
    targets = targets_of(target, "group")
    seconds = parse_duration(deadline) if deadline else 0.0
    confirm_flags = ConfirmFlags(reason, yes, confirm)
    cluster_target = cluster_flags.resolve()

    async def run() -> None:
        async with open_cluster(cluster_target) as (store, keys):
            plans = await plan_restarts(store, keys, targets, seconds, below_min=below_min, wait=wait, now=now)
            if dry_run:
                return
            question = f"Restart {', '.join(targets)}{' without draining' if now else ''}?"
            word = confirmation_word(targets)
            confirmed_reason = confirm_change(question, Risk.MEDIUM, word, confirm_flags, cluster_target)
            await run_restarts(store, keys, plans, confirmed_reason, below_min=below_min, wait=wait, now=now)

    run_async(run())


async def plan_restarts(
    store: Store,
    keys: Keys,
    targets: list[str],
    deadline: float = 0.0,
    *,
    below_min: bool,
    wait: bool,
    now: bool = False,
    later: bool = False,
) -> dict[str, DrainPlan]:
    """Print and return the plan for each group. `later`: even the first waits for other groups."""
    if not targets:
        return {}
    snapshot = await read_for_plans(store, keys)
    plans = {
        target: await make_plan(store, keys, snapshot, target, deadline, below_min=below_min) for target in targets
    }
    for index, plan in enumerate(plans.values()):
        show_plan(plan, "restart", at_once=now, later=wait and (later or index > 0))
    groups = [target.removeprefix("group/") for target in targets]
    warn_downtime(forecast_restarts(snapshot, groups, below_min=below_min, wait=wait, now=now))
    return plans


async def run_restarts(
    store: Store,
    keys: Keys,
    plans: dict[str, DrainPlan],
    reason: str,
    *,
    below_min: bool,
    wait: bool,
    now: bool = False,
) -> None:
    """Restart the groups in order. Raises the error that matches the exit code."""
    if wait and len(plans) > 1:
        io.err("Keep this command running: after Ctrl-C, no further group is restarted.")

    async def restart_group(target: str) -> None:
        stop_deadline = plans[target].schedule.kill
        parameters = {"deadline_s": stop_deadline, "below_min": below_min, "now": now}
        written = await write_intent(store, keys, IntentKind.RESTART, target, reason=reason, parameters=parameters)
        if not wait:
            io.out(f"{target} restart requested (intent {written.intent.intent})")
            return
        kv = await store.get(keys.group_spec(target.partition("/")[2]))
        timers = decode(GroupSpec, kv.value).restart if kv else None
        start_deadline = timers.longest_load + timers.canary_deadline if timers else 0.0
        await watch_intent(store, keys, written, stop_deadline + start_deadline, "restart", f"infctl undrain {target}")

    await run_each(list(plans), restart_group, stop_on=InfctlError)
