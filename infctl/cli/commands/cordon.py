"""`infctl cordon`: block new launches on a node."""

from typing import Annotated, Any

import typer

from infctl.cli import io
from infctl.cli.confirmation import ConfirmFlags, confirm_change
from infctl.cli.multi_target import confirmation_word, risk_of, run_each, select_targets, targets_of
from infctl.cli.options import ClusterFlags, Labels, Reason, Yes
from infctl.cli.runner import run_async
from infctl.cli.tree import leaf
from infctl.client.connect import open_cluster
from infctl.client.ops.intents import set_cordon

HELP = """Block new launches on a node. Running groups continue, and still restart after a fault.

A group that is newly placed on the node, or was stopped deliberately, waits until the node is uncordoned. To also let
the node's streams finish and stop its groups, use `infctl drain`.

\b
Examples:
  infctl cordon node/gpu-07 -m "fan noise"
  infctl cordon node/gpu-07 node/gpu-08 -m "new switch"
  infctl cordon -l rack=r07 -m "new switch"
"""


def command() -> Any:
    return leaf("cordon", cordon, HELP)


def cordon(
    cluster_flags: ClusterFlags,
    nodes: Annotated[list[str] | None, typer.Argument(metavar="node/NAME...", show_default=False)] = None,
    labels: Labels = "",
    reason: Reason = "",
    yes: Yes = False,
) -> None:
    run_async(_cordon(targets_of(nodes or [], "node"), labels, ConfirmFlags(reason, yes), cluster_flags))


async def _cordon(nodes: list[str], labels: str, confirm_flags: ConfirmFlags, cluster_flags: ClusterFlags) -> None:
    cluster_target = cluster_flags.resolve()
    async with open_cluster(cluster_target) as (store, keys):
        nodes = await select_targets(store, keys, nodes, labels)
        reason = confirm_change(
            f"Cordon {', '.join(nodes)}?",
            risk_of(nodes, labels),
            confirmation_word(nodes),
            confirm_flags,
            cluster_target,
        )

        async def cordon_node(node: str) -> None:
            outcome = await set_cordon(store, keys, node.partition("/")[2], cordoned=True, reason=reason)
            io.out(f"{node} {'' if outcome.changed else 'already '}cordoned")

        await run_each(nodes, cordon_node)
