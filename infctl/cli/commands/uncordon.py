"""`infctl uncordon`: allow new launches on a node again."""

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
from infctl.client.state.read import read_prefixes
from infctl.domain.errors import Conflict
from infctl.view.state.node_readiness import unfit

HELP = """Allow new launches on a node again.

Groups stopped by a drain of the node stay stopped; `infctl undrain` restarts them and uncordons the node.

\b
Examples:
  infctl uncordon node/gpu-07
  infctl uncordon node/gpu-07 --after-check
"""


def command() -> Any:
    return leaf("uncordon", uncordon, HELP)


def uncordon(
    cluster_flags: ClusterFlags,
    nodes: Annotated[list[str] | None, typer.Argument(metavar="node/NAME...", show_default=False)] = None,
    labels: Labels = "",
    after_check: Annotated[
        bool, typer.Option("--after-check", help="Only if its daemon responds and none of its GPUs is on hold.")
    ] = False,
    reason: Reason = "",
    yes: Yes = False,
) -> None:
    run_async(_uncordon(targets_of(nodes or [], "node"), labels, after_check, ConfirmFlags(reason, yes), cluster_flags))


async def _uncordon(
    nodes: list[str], labels: str, after_check: bool, confirm_flags: ConfirmFlags, cluster_flags: ClusterFlags
) -> None:
    cluster_target = cluster_flags.resolve()
    async with open_cluster(cluster_target) as (store, keys):
        nodes = await select_targets(store, keys, nodes, labels)
        reason = confirm_change(
            f"Uncordon {', '.join(nodes)}?",
            risk_of(nodes, labels),
            confirmation_word(nodes),
            confirm_flags,
            cluster_target,
        )

        async def uncordon_node(node: str) -> None:
            name = node.partition("/")[2]
            if after_check and (problems := unfit(await read_prefixes(store, keys, ("nodes",)), name)):
                raise Conflict(
                    f"{node} stays cordoned: {'; '.join(problems)}", reason="NodeUnfit", hint="infctl gpu ls"
                )
            outcome = await set_cordon(store, keys, name, cordoned=False, reason=reason)
            io.out(f"{node} {'uncordoned' if outcome.changed else 'was not cordoned'}")
            if outcome.drained:
                io.err(f"its groups stay drained: infctl undrain {node}")

        await run_each(nodes, uncordon_node)
