"""`infctl undrain`: cancel a drain, or restart what was drained."""

from typing import Annotated, Any

import typer

from infctl.cli import io
from infctl.cli.confirmation import ConfirmFlags, Risk, confirm_change
from infctl.cli.host_drain import watch_host_gateway
from infctl.cli.multi_target import select_targets
from infctl.cli.options import ClusterFlags, Reason, Yes
from infctl.cli.progress import parse_target, warn_unresponsive, watch_intent
from infctl.cli.runner import run_async
from infctl.cli.tree import leaf
from infctl.client.connect import open_cluster
from infctl.client.ops.gateway_drain import is_gateway, write_gateway_intent
from infctl.client.ops.gpu_cordons import is_gpu, undrain_gpu
from infctl.client.ops.host_gateway import undrain_host_gateway
from infctl.client.ops.intents import find_unresponsive, write_intent
from infctl.domain.model import Limits
from infctl.domain.operations.intents import IntentKind

HELP = """Cancel a drain, or restart what was drained. A node or GPU is also uncordoned, and a node's gateway undrained.

If the engine has not received SIGTERM yet, it simply gets new requests again. Otherwise the group is restarted. A
gateway passes /ready again.

\b
Examples:
  infctl undrain group/llama-a
  infctl undrain node/gpu-07 -m "fan replaced"
  infctl undrain gpu/gpu-07/3
"""


def command() -> Any:
    return leaf("undrain", undrain, HELP)


def undrain(
    cluster_flags: ClusterFlags,
    target: Annotated[str, typer.Argument(metavar="group/NAME|node/NAME|gpu/GPU|gateway/NAME", show_default=False)],
    reason: Reason = "",
    wait: Annotated[bool, typer.Option("--wait/--no-wait", " /--detach", help="Wait until it finishes.")] = True,
    yes: Yes = False,
) -> None:
    target = parse_target(target, "group", "node", "gpu", "gateway")
    run_async(_undrain(target, ConfirmFlags(reason, yes), wait, cluster_flags))


async def _undrain(target: str, confirm_flags: ConfirmFlags, wait: bool, cluster_flags: ClusterFlags) -> None:
    cluster_target = cluster_flags.resolve()
    async with open_cluster(cluster_target) as (store, keys):
        (target,) = await select_targets(store, keys, [target], "")
        reason = confirm_change(f"Undrain {target}?", Risk.LOW, target, confirm_flags, cluster_target)
        if is_gateway(target):
            written = await write_gateway_intent(store, keys, IntentKind.UNDRAIN, target, reason)
        elif is_gpu(target):
            match await undrain_gpu(store, keys, target, reason):
                case str(outcome):
                    return io.out(f"{target} {outcome}")
                case written:
                    warn_unresponsive(await find_unresponsive(store, keys, written.executors), written.executors)
        else:
            written = await write_intent(store, keys, IntentKind.UNDRAIN, target, reason=reason, parameters={})
            warn_unresponsive(await find_unresponsive(store, keys, written.executors), written.executors)
        if target.startswith("node/"):
            gateway = await undrain_host_gateway(store, keys, target, reason)
            if isinstance(gateway, str):
                if gateway:
                    io.err(f"warning: {gateway}")
            elif wait:
                await watch_host_gateway(store, keys, gateway)
        if not wait:
            io.out(f"{target} undrain requested (intent {written.intent.intent})")
            return
        # an engine that has already received SIGTERM must exit first
        limits = Limits()
        await watch_intent(store, keys, written, limits.drain_deadline, "undrain", "")
