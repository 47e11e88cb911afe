"""`infctl drain`: let a group, a node, a GPU or a gateway finish its streams."""

import asyncio
import contextlib
from collections.abc import Awaitable
from typing import Annotated, Any

import typer

from infctl.cli import io
from infctl.cli.confirmation import ConfirmFlags, Risk, confirm_change, warn_downtime
from infctl.cli.host_drain import show_host_gateway, show_quorum, warn_left_alone, watch_host_gateway
from infctl.cli.multi_target import confirmation_word, run_concurrently, run_each, select_targets, targets_of
from infctl.cli.options import BelowMin, ClusterFlags, Confirm, DryRun, Labels, Reason, Yes
from infctl.cli.progress import parse_duration, show_gateway_plan, show_plan, warn_blocked, watch_intent
from infctl.cli.runner import run_async
from infctl.cli.tree import leaf
from infctl.client.connect import open_cluster
from infctl.client.diagnose.quorum import forecast_quorum
from infctl.client.ops.drain_plan import forecast_drains, make_plan, read_for_plans
from infctl.client.ops.gateway_drain import is_gateway, plan_gateway_drain, write_gateway_intent
from infctl.client.ops.gpu_cordons import is_gpu, prepare_gpu_drains
from infctl.client.ops.host_gateway import drain_host_gateway, gateway_of, plan_host_gateway
from infctl.client.ops.intents import WrittenIntent, find_open, write_intents
from infctl.domain.errors import InfctlError, NotFound
from infctl.domain.model import Limits
from infctl.domain.operations.intents import IntentKind
from infctl.ports.store import Store
from infctl.store.keys import Keys
from infctl.view.state.snapshot import Snapshot

HELP = """Let a group, or every group on a node or a GPU, finish its streams, then stop it until it is undrained.

Gateways stop sending it new requests. By default, streams still running after two minutes migrate to another group in
the pool if they can, and SIGTERM comes 30 seconds before the deadline; a short deadline shortens both. Streams that can
neither finish nor migrate fail with an explicit error. The deadline includes waits for the pool's minReady and
disruption budget, and no group stops while these rules block another one of the same command. Draining a node also
cordons it, and drains the gateway of the same name if another gateway can serve. The command names each model that will
not answer, and warns if stopping the host would stop a member of etcd. Draining a GPU cordons only that GPU.

A drained gateway is not stopped and cuts nothing: it fails /ready, so that load balancers move on, and serves whatever
still arrives. The command ends when it is idle, or with exit code 4 at the deadline. A node's gateway that does not
become idle only causes a warning.

\b
Examples:
  infctl drain group/llama-a --reason "new driver"
  infctl drain node/gpu-07 -m "fan noise" --deadline 5m --yes
  infctl drain node/gpu-07 node/gpu-08 -m "new switch"
  infctl drain gpu/gpu-07/3 -m "runs hot"
  infctl drain -l rack=r07 -m "new switch" --dry-run
  infctl drain gateway/gw-01 --deadline 30m
  infctl drain group/llama-a --detach --yes
  infctl drain group/llama-a --monitor
"""


def command() -> Any:
    return leaf("drain", drain, HELP)


def drain(
    cluster_flags: ClusterFlags,
    addresses: Annotated[
        list[str] | None, typer.Argument(metavar="group/NAME|node/NAME|gpu/GPU|gateway/NAME...", show_default=False)
    ] = None,
    labels: Labels = "",
    deadline: Annotated[
        str,
        typer.Option("--deadline", metavar="TIME", help="Total time, e.g. 90s or 15m. Default: the group's setting."),
    ] = "",
    reason: Reason = "",
    below_min: BelowMin = False,
    wait: Annotated[bool, typer.Option("--wait/--no-wait", " /--detach", help="Wait until it finishes.")] = True,
    monitor: Annotated[bool, typer.Option("--monitor", help="Follow a drain that is already running.")] = False,
    dry_run: DryRun = False,
    yes: Yes = False,
    confirm: Confirm = "",
) -> None:
    targets = targets_of(addresses or [], "group", "node", "gpu", "gateway")
    seconds = parse_duration(deadline) if deadline else 0.0
    if monitor:
        run_async(_monitor(targets, labels, cluster_flags))
        return
    confirm_flags = ConfirmFlags(reason, yes, confirm)
    run_async(
        _drain(targets, labels, seconds, confirm_flags, cluster_flags, below_min=below_min, wait=wait, dry_run=dry_run)
    )


async def _monitor(targets: list[str], labels: str, cluster_flags: ClusterFlags) -> None:
    async with open_cluster(cluster_flags.resolve()) as (store, keys):
        targets = await select_targets(store, keys, targets, labels)
        drains: list[WrittenIntent] = []
        host_drains: dict[str, WrittenIntent] = {}
        for target in targets:
            if target.startswith("node/") and gateway_of(target) not in targets:
                with contextlib.suppress(NotFound):
                    host_drains[target] = await find_open(store, keys, IntentKind.DRAIN, gateway_of(target))
            try:
                drains.append(await find_open(store, keys, IntentKind.DRAIN, target))
            except NotFound:
                if target not in host_drains:
                    raise
        await _watch(store, keys, drains, host_drains)


async def _watch(store: Store, keys: Keys, drains: list[WrittenIntent], host_drains: dict[str, WrittenIntent]) -> None:
    """`host_drains` are those of the nodes' gateways, by node."""

    def watch_drain(index: int, written: WrittenIntent) -> Awaitable[None]:
        deadline = float(written.intent.parameters.get("deadline_s", 0.0))
        return watch_intent(
            store, keys, written, deadline, "drain", f"infctl undrain {written.intent.target}", omit_notice=index > 0
        )

    gateways = asyncio.gather(*(watch_host_gateway(store, keys, written) for written in host_drains.values()))
    try:
        await run_concurrently(
            {written.intent.target: watch_drain(index, written) for index, written in enumerate(drains)}
        )
    except InfctlError:
        await gateways  # a reboot may still follow, as after exit code 7
        for node in host_drains:
            io.err(f"{gateway_of(node)} stays drained until you run infctl undrain {node}")
        raise
    except BaseException:
        gateways.cancel()
        await asyncio.gather(gateways, return_exceptions=True)
        raise
    await gateways


async def _drain(
    targets: list[str],
    labels: str,
    deadline: float,
    confirm_flags: ConfirmFlags,
    cluster_flags: ClusterFlags,
    *,
    below_min: bool,
    wait: bool,
    dry_run: bool,
) -> None:
    cluster_target = cluster_flags.resolve()
    async with open_cluster(cluster_target) as (store, keys):
        targets = await select_targets(store, keys, targets, labels)
        gateways = {
            target: await plan_gateway_drain(store, keys, target, targets) for target in targets if is_gateway(target)
        }
        with_groups = [target for target in targets if target not in gateways]
        snapshot = await read_for_plans(store, keys) if with_groups else Snapshot()
        plans = {
            target: await make_plan(store, keys, snapshot, target, deadline, below_min=below_min, beside=with_groups)
            for target in with_groups
        }
        nodes = [target for target in targets if target.startswith("node/")]
        host_gateways = {
            node: gateway for node in nodes if (gateway := await plan_host_gateway(store, keys, node, targets))
        }
        quorum = await forecast_quorum(store, keys, cluster_target, [node.removeprefix("node/") for node in nodes])
        gateway_deadline = deadline or Limits().drain_deadline
        for target, counts in gateways.items():
            show_gateway_plan(target, gateway_deadline, *counts)
        for plan in plans.values():
            show_plan(plan, "drain")
        for gateway in host_gateways.values():
            show_host_gateway(gateway, gateway_deadline)
        show_quorum(quorum)
        warn_blocked(plans.values())
        warn_downtime(forecast_drains(snapshot, plans.values(), below_min=below_min))
        if dry_run:
            return
        reason = confirm_change(
            f"Drain {', '.join(targets)}?", Risk.MEDIUM, confirmation_word(targets), confirm_flags, cluster_target
        )
        gpu_drains = await prepare_gpu_drains(store, keys, list(plans), reason)
        parameters = {
            target: {"deadline_s": plan.schedule.kill, "below_min": below_min, "launches": plan.launches}
            | gpu_drains.get(target, {})
            for target, plan in plans.items()
            if target in gpu_drains or not is_gpu(target)
        }
        drains = await write_intents(store, keys, IntentKind.DRAIN, parameters, reason=reason)
        host_drains: dict[str, WrittenIntent] = {}

        async def request_drain(target: str) -> None:
            if target in gateways:
                written = await write_gateway_intent(store, keys, IntentKind.DRAIN, target, reason, gateway_deadline)
                drains.append(written)
            elif target not in parameters:
                return io.out(f"{target} {'cordoned' if plans[target].groups else 'drained'}")
            else:
                written = next(each for each in drains if each.intent.target == target)
            if not wait:
                io.out(f"{target} drain requested (intent {written.intent.intent})")
            if target in host_gateways and not host_gateways[target].left_alone:
                match await drain_host_gateway(store, keys, target, targets, reason, gateway_deadline):
                    case str(why):
                        warn_left_alone(gateway_of(target), why)
                    case host_drain:
                        host_drains[target] = host_drain

        try:
            await run_each(targets, request_drain)
        except InfctlError:
            if wait:
                for written in drains:
                    io.err(f"the drain continues: infctl drain {written.intent.target} --monitor")
            raise
        if wait:
            await _watch(store, keys, drains, host_drains)
