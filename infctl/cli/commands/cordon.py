"""`infctl cordon`: block new launches on a node or a GPU."""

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

HELP = """Block new launches on a node or a GPU. Running groups continue, and still restart after a fault.

A group that is newly placed there, or was stopped deliberately, waits until the cordon is lifted. To also let the
streams finish and stop the groups, use `infctl drain`. Name a GPU as gpu/NODE/INDEX, or by its UUID.

\b
Examples:
  infctl cordon node/gpu-07 -m "fan noise"
  infctl cordon node/gpu-07 node/gpu-08 -m "new switch"
  infctl cordon gpu/gpu-07/3 -m "runs hot"
  infctl cordon -l rack=r07 -m "new switch"
"""


def command() -> Any:
    return leaf("cordon", cordon, HELP)


def cordon(
    cluster_flags: ClusterFlags,
    targets: Annotated[list[str] | None, typer.Argument(metavar="node/NAME|gpu/GPU...", show_default=False)] = None,
    labels: Labels = "",
    reason: Reason = "",
    yes: Yes = False,
) -> None:
    run_async(_cordon(targets_of(targets or [], "node", "gpu"), labels, ConfirmFlags(reason, yes), cluster_flags))


async def _cordon(targets: list[str], labels: str, confirm_flags: ConfirmFlags, cluster_flags: ClusterFlags) -> None:
    cluster_target = cluster_flags.resolve()
    async with open_cluster(cluster_target) as (store, keys):
        targets = await select_targets(store, keys, targets, labels)
        reason = confirm_change(
            f"Cordon {', '.join(targets)}?",
            risk_of(targets, labels),
            confirmation_word(targets),
            confirm_flags,
            cluster_target,
        )

        async def cordon_target(target: str) -> None:
            if is_gpu(target):
                outcome = await set_gpu_cordon(store, keys, target, cordoned=True, reason=reason)
            else:
                outcome = await set_cordon(store, keys, target.partition("/")[2], cordoned=True, reason=reason)
            io.out(f"{target} {'' if outcome.changed else 'already '}cordoned")

        await run_each(targets, cordon_target)
