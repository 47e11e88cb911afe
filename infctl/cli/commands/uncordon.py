"""`infctl uncordon`: allow new launches on a node or a GPU again."""

from typing import Annotated, Any

import typer

from infctl.cli import io
from infctl.cli.confirmation import ConfirmFlags, confirm_change
from infctl.cli.multi_target import confirmation_word, risk_of, run_each, select_targets, targets_of
from infctl.cli.options import ClusterFlags, Labels, Reason, Yes
from infctl.cli.runner import run_async
from infctl.cli.tree import leaf
from infctl.client.connect import open_cluster
from infctl.client.ops.gpu_cordons import is_gpu, set_gpu_cordon
from infctl.client.ops.intents import set_cordon
from infctl.client.state.read import read_prefixes
from infctl.domain.errors import Conflict
from infctl.view.state.gpus import find_gpu
from infctl.view.state.node_readiness import unfit
from infctl.view.state.snapshot import Snapshot

HELP = """Allow new launches on a node or a GPU again.

Groups stopped by its drain stay stopped; `infctl undrain` restarts them and lifts the cordon.

\b
Examples:
  infctl uncordon node/gpu-07
  infctl uncordon node/gpu-07 --after-check
  infctl uncordon gpu/gpu-07/3
"""


def command() -> Any:
    return leaf("uncordon", uncordon, HELP)


def uncordon(
    cluster_flags: ClusterFlags,
    targets: Annotated[list[str] | None, typer.Argument(metavar="node/NAME|gpu/GPU...", show_default=False)] = None,
    labels: Labels = "",
    after_check: Annotated[
        bool, typer.Option("--after-check", help="Only if its daemon responds and none of its GPUs is on hold.")
    ] = False,
    reason: Reason = "",
    yes: Yes = False,
) -> None:
    run_async(
        _uncordon(
            targets_of(targets or [], "node", "gpu"), labels, after_check, ConfirmFlags(reason, yes), cluster_flags
        )
    )


async def _uncordon(
    targets: list[str], labels: str, after_check: bool, confirm_flags: ConfirmFlags, cluster_flags: ClusterFlags
) -> None:
    cluster_target = cluster_flags.resolve()
    async with open_cluster(cluster_target) as (store, keys):
        targets = await select_targets(store, keys, targets, labels)
        reason = confirm_change(
            f"Uncordon {', '.join(targets)}?",
            risk_of(targets, labels),
            confirmation_word(targets),
            confirm_flags,
            cluster_target,
        )

        async def uncordon_target(target: str) -> None:
            if after_check:
                _check_fit(await read_prefixes(store, keys, ("nodes",)), target)
            if is_gpu(target):
                outcome = await set_gpu_cordon(store, keys, target, cordoned=False, reason=reason)
            else:
                outcome = await set_cordon(store, keys, target.partition("/")[2], cordoned=False, reason=reason)
            io.out(f"{target} {'uncordoned' if outcome.changed else 'was not cordoned'}")
            if outcome.drained:
                io.err(f"its groups stay drained: infctl undrain {target}")

        await run_each(targets, uncordon_target)


def _check_fit(snapshot: Snapshot, target: str) -> None:
    """Raise Conflict if the daemon does not respond, or a GPU of the target is on hold."""
    if is_gpu(target):
        gpu = find_gpu(snapshot, target)
        problems = [f"it is {gpu.state}: {gpu.reason}"] if gpu.record.held or not gpu.is_node_live else []
    else:
        problems = list(unfit(snapshot, target.partition("/")[2]))
    if problems:
        raise Conflict(f"{target} stays cordoned: {'; '.join(problems)}", reason="NodeUnfit", hint="infctl gpu ls")
