"""`infctl explain`: explain an object's state from recorded facts."""

from datetime import datetime
from typing import Annotated, Any

import typer

from infctl.cli import io
from infctl.cli.arguments import parse_objects
from infctl.cli.options import ClusterFlags, TextFormat, check_output
from infctl.cli.output.data import print_json, print_yaml
from infctl.cli.output.page import print_page
from infctl.cli.runner import run_async
from infctl.cli.tree import leaf
from infctl.client.connect import open_cluster
from infctl.client.query.explain import check, explain_faults
from infctl.client.query.explain import explain as explain_objects
from infctl.domain.errors import UsageError
from infctl.view.kinds import Kind
from infctl.view.models.base import as_document
from infctl.view.models.resources import as_list

HELP = """Explain why an endpoint gets no requests, why a node starts no launches, where a request's time went and why
it migrated, or what a fault caused.

Each reason is a fact recorded by a daemon, a gateway or an operator, shown with its start time and what clears it. A
group is explained through its endpoint. A request is found by any id that its client saw, for 30 days by default.

\b
Examples:
  infctl explain endpoint/llama-a
  infctl explain node/gpu-07
  infctl explain stream/r2al5f53qngelmatlhozgahjxy4
  infctl explain stream/chatcmpl-r2al5f53qngelmatlhozgahjxy4
  infctl explain fault/f2al5f53q
  infctl explain endpoint/llama-a -o json | jq '.items[].status.signals[].name'
"""


def command() -> Any:
    return leaf("explain", explain, HELP)


def explain(
    cluster_flags: ClusterFlags,
    addresses: Annotated[list[str], typer.Argument(metavar="KIND/NAME...", show_default=False)],
    output: TextFormat = "text",
) -> None:
    check_output(output, "text", "json", "yaml")
    faults = [word.partition("/")[2] for word in addresses if word.startswith("fault/")]
    if faults and len(faults) < len(addresses):
        raise UsageError("cannot combine a fault with other objects", hint=f"infctl explain fault/{faults[0]}")
    objects = []
    for kind, names in (parse_objects(addresses) if not faults else {}).items():
        check(kind)
        if not names:
            raise UsageError(f"a name is required: {kind.value}/NAME", hint=f"infctl get {kind.plural}")
        objects += [(kind, name) for name in names]
    run_async(_explain(objects, faults, output, cluster_flags))


async def _explain(
    objects: list[tuple[Kind, str]], faults: list[str], output: str, cluster_flags: ClusterFlags
) -> None:
    cluster_target = cluster_flags.resolve()
    async with open_cluster(cluster_target) as (store, keys):
        now = datetime.now().astimezone()
        if faults:
            explanations, revision = await explain_faults(store, keys, cluster_target, faults, now)
        else:
            explanations, revision = await explain_objects(store, keys, cluster_target, objects, now)
    if output != "text":
        documents = [as_document(explanation.document()) for explanation in explanations]
        listing = as_list("Explanation", documents, revision)
        (print_json if output == "json" else print_yaml)(listing)
        return
    for index, explanation in enumerate(explanations):
        if index:
            io.out("\n")
        print_page(explanation.page)
