"""`infctl plan`: check whether running streams would survive the loss of groups or nodes."""

import asyncio
from datetime import datetime
from typing import Annotated, Any

import typer

from infctl.cli import io
from infctl.cli.options import ClusterFlags, Format, NoHeaders, Output
from infctl.cli.output.data import print_json, print_lines, print_yaml
from infctl.cli.output.table import print_table
from infctl.cli.progress import parse_duration, parse_target
from infctl.cli.runner import run_async
from infctl.cli.tree import leaf
from infctl.client.connect import open_cluster
from infctl.client.state.read import read_prefixes
from infctl.domain.errors import NotFound, UsageError
from infctl.view.explain.wait_condition import exists
from infctl.view.kinds import Kind
from infctl.view.models.resources import as_list
from infctl.view.reports.capacity import COLUMNS, Loss, each_loss, worst_first
from infctl.view.reports.capacity import plan as plan_losses
from infctl.view.state.labels import labels_of, nodes_with
from infctl.view.state.nodes import groups_on
from infctl.view.state.snapshot import Snapshot

HELP = """Check whether running streams would survive the loss of groups or nodes, and how long recovery would take.

A migrated stream's uncached tokens are recomputed, so the remaining groups need free slots, KV cache and
enough prefill throughput. Without --lose, each group and each node is evaluated, worst case first. --each also
evaluates sets of nodes that share a label, such as a rack. Exit code 1: some streams would not survive; 4: the groups'
throughput has not been measured.

\b
Examples:
  infctl plan
  infctl plan --lose node/gpu-07 --within 5s
  infctl plan --lose group/llama-a,group/llama-b -o json
  infctl plan --lose rack=r7
  infctl plan --each rack
  infctl plan --watch
"""

REFRESH_INTERVAL_S = 5.0


def command() -> Any:
    return leaf("plan", plan, HELP)


def plan(
    cluster_flags: ClusterFlags,
    lose: Annotated[
        str,
        typer.Option(
            "--lose", metavar="ADDRESS,...", help="Simultaneous losses: group/NAME, node/NAME or LABEL=VALUE."
        ),
    ] = "",
    each_label: Annotated[
        str, typer.Option("--each", metavar="LABEL", help="Also evaluate each set of nodes that share this label.")
    ] = "",
    within: Annotated[str, typer.Option("--within", metavar="TIME", help="Recovery time target.")] = "10s",
    watch: Annotated[bool, typer.Option("-w", "--watch", help="Refresh every five seconds.")] = False,
    output: Format = Output.TABLE,
    no_headers: NoHeaders = False,
) -> None:
    if watch and output in (Output.YAML, Output.NAME):
        raise UsageError(f"-w does not support -o {output}", hint="-o jsonl prints each refresh as JSON lines")
    if lose and each_label:
        raise UsageError("--lose cannot be combined with --each")
    words = [word.strip() for word in lose.split(",") if word.strip()]
    targets = [word if "=" in word else parse_target(word, "group", "node") for word in words]
    seconds = parse_duration(within, "--within")
    code = run_async(_plan(targets, each_label, seconds, watch, output, not no_headers, cluster_flags))
    raise typer.Exit(code)


async def _plan(
    targets: list[str],
    each_label: str,
    within: float,
    watch: bool,
    output: Output,
    headers: bool,
    cluster_flags: ClusterFlags,
) -> int:
    """Print the plan and return the exit code."""
    prefixes = ("nodes", "pools", "groups", "endpoints", "gateways", "streams")
    async with open_cluster(cluster_flags.resolve()) as (store, keys):
        while True:
            snapshot = await read_prefixes(store, keys, prefixes)
            losses = [_resolve_loss(snapshot, targets)] if targets else list(each_loss(snapshot, each_label))
            documents = worst_first(plan_losses(snapshot, losses, within))
            _show(documents, snapshot.revision, output, watch=watch, headers=headers)
            io.flush()
            if not watch:
                verdicts = {document["status"]["survives"] for document in documents}
                if False in verdicts:
                    return 1
                return 4 if None in verdicts else 0
            await asyncio.sleep(REFRESH_INTERVAL_S)


def _resolve_loss(snapshot: Snapshot, targets: list[str]) -> Loss:
    """Resolve addresses and labels to the groups that would be lost. Raises NotFound."""
    groups: set[str] = set()
    for target in targets:
        if "=" in target:
            if not (nodes := nodes_with(snapshot, labels_of(target))):
                raise NotFound(f"no node has the label {target}", hint="infctl get nodes -o wide")
            groups |= {group for node in nodes for group in groups_on(snapshot, node)}
            continue
        kind, _, name = target.partition("/")
        if not exists(snapshot, Kind(kind), name):
            raise NotFound(f"{target} not found", hint=f"infctl get {kind}s")
        groups |= {name} if kind == "group" else set(groups_on(snapshot, name))
    return Loss(",".join(targets), frozenset(groups))


def _show(documents: list[dict[str, Any]], revision: int, output: Output, *, watch: bool, headers: bool) -> None:
    if output is Output.JSONL or (watch and output is Output.JSON):
        print_lines(documents)
    elif output in (Output.JSON, Output.YAML):
        listing = as_list("Loss", documents, revision)
        (print_json if output is Output.JSON else print_yaml)(listing)
    elif output is Output.NAME:
        for document in documents:
            io.out(document["metadata"]["name"])
    elif not documents:
        io.err("no group is serving, so there is nothing to evaluate")
    else:
        now = datetime.now().astimezone()
        if watch:
            io.out(f"{now:%H:%M:%S}")
        print_table(
            COLUMNS, [[column.cell(document, now) for column in COLUMNS] for document in documents], headers=headers
        )
