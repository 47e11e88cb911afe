"""`infctl describe`: show an object's state, recent events and suggested next steps."""

from datetime import datetime
from typing import Annotated, Any

import typer

from infctl.cli import io
from infctl.cli.arguments import parse_objects
from infctl.cli.options import ClusterFlags
from infctl.cli.output.page import print_page
from infctl.cli.runner import run_async
from infctl.cli.tree import leaf
from infctl.client.connect import open_cluster
from infctl.client.query.describe import describe as describe_objects
from infctl.view.kinds import Kind

HELP = """Show an object's state and its cause, related objects, recent events and suggested next steps.

All data comes from one consistent snapshot. Times are local; events are kept for about ten minutes.

\b
Examples:
  infctl describe group/llama-a
  infctl describe group llama-a llama-b
  infctl describe node/gpu-07 pool/llama
  infctl describe stream/r2al5f53qngelmatlhozgahjxy4
"""


def command() -> Any:
    return leaf("describe", describe, HELP)


def describe(
    cluster_flags: ClusterFlags,
    addresses: Annotated[list[str], typer.Argument(metavar="KIND/NAME... | KIND [NAME...]", show_default=False)],
) -> None:
    kinds = parse_objects(addresses)
    run_async(_describe(kinds, cluster_flags))


async def _describe(kinds: dict[Kind, list[str]], cluster_flags: ClusterFlags) -> None:
    cluster_target = cluster_flags.resolve()
    async with open_cluster(cluster_target) as (store, keys):
        description = await describe_objects(store, keys, cluster_target, kinds, datetime.now().astimezone())
    for warning in description.warnings:
        io.err(io.printable(warning))
    if not description.pages and not description.missing:
        io.err(
            f"no {' and no '.join(k.plural for k in kinds)} "
            f"in cluster {cluster_target.cluster} ({cluster_target.origin})"
        )
    for index, page in enumerate(description.pages):
        if index:
            io.out("\n")
        print_page(page)
    if description.missing:
        io.flush()
        raise description.missing
