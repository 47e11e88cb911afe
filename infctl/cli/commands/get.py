"""`infctl get`: list objects of one or more kinds from one snapshot."""

import gc
from collections.abc import Callable
from datetime import datetime
from typing import Annotated, Any

import typer

from infctl.cli import io
from infctl.cli.arguments import parse_objects, parse_subject
from infctl.cli.options import ClusterFlags, Format, Labels, NoHeaders, Output
from infctl.cli.output.data import print_json, print_lines, print_names, print_yaml
from infctl.cli.output.table import print_table
from infctl.cli.runner import run_async
from infctl.cli.tree import leaf
from infctl.cli.watch import watch_kinds
from infctl.client.connect import open_cluster
from infctl.client.query.positions import update_positions
from infctl.client.state.read import combine_not_found, pick, read_snapshot, unreadable_warning
from infctl.domain.errors import UsageError
from infctl.view.documents.build import Doc, documents
from infctl.view.documents.columns import rows
from infctl.view.kinds import Kind
from infctl.view.models.resources import as_list
from infctl.view.state.labels import carries, labels_of
from infctl.view.state.snapshot import Snapshot

HELP = """List objects: nodes, gpus, pools, groups, endpoints, streams, gateways, events, verdicts, models.

Verdicts are refused requests and the load limits of pools. Models are the weights on the nodes' disks.

With -w, print the current objects and then one line per change. With -w -o json, each line is a JSON object whose type
is ADDED, MODIFIED, DELETED, BOOKMARK (caught up with etcd) or DISCONNECTED (etcd is unreachable).

\b
Examples:
  infctl get groups
  infctl get groups,nodes
  infctl get group/llama-a node/gpu-07 -o wide
  infctl get gpus -o wide
  infctl get nodes -l rack=r07
  infctl get streams -o json | jq '.items[].status.committedTokens'
  infctl get events --for group/llama-a --no-headers
  infctl get groups -w
  infctl get streams -w -o json | jq 'select(.type == "DELETED")'
"""


def command() -> Any:
    return leaf("get", get, HELP)


def get(
    cluster_flags: ClusterFlags,
    addresses: Annotated[
        list[str], typer.Argument(metavar="KIND[,KIND...] | KIND NAME... | KIND/NAME...", show_default=False)
    ],
    output: Format = Output.TABLE,
    watch: Annotated[bool, typer.Option("-w", "--watch", help="Keep printing changes.")] = False,
    no_headers: NoHeaders = False,
    labels: Labels = "",
    subject: Annotated[str, typer.Option("--for", metavar="KIND/NAME", help="Only events about this object.")] = "",
) -> None:
    kinds = parse_objects(addresses)
    subject_address = ""
    if subject:
        if list(kinds) != [Kind.EVENT]:
            raise UsageError("--for applies only to events", hint=f"infctl get events --for {subject}")
        subject_address = parse_subject(subject)
    if labels and list(kinds) != [Kind.NODE]:
        raise UsageError("-l applies only to nodes", hint=f"infctl get nodes -l {labels}")
    keep = (lambda document: document["status"]["subject"] == subject_address) if subject_address else None
    if labels:
        selector = labels_of(labels)
        keep = lambda document: carries(document["status"]["labels"], selector)  # noqa: E731
    if watch:
        run_async(watch_kinds(kinds, output, no_headers, keep, cluster_flags))
        return
    run_async(show_kinds(kinds, output, no_headers, keep, cluster_flags))


async def show_kinds(
    kinds: dict[Kind, list[str]],
    output: Output,
    no_headers: bool,
    keep: Callable[[Doc], bool] | None,
    cluster_flags: ClusterFlags,
    snapshot: Snapshot | None = None,
) -> None:
    """Print the requested objects that pass `keep`, of `snapshot` if given. Raises NotFound for unknown names."""
    gc.disable()  # everything read here lives until exit, and scanning 20,000 streams is slow
    cluster_target = cluster_flags.resolve()
    if snapshot is None:
        async with open_cluster(cluster_target) as (store, keys):
            snapshot = await read_snapshot(store, keys, [*kinds, Kind.GATEWAY] if Kind.STREAM in kinds else kinds)
    for note in await update_positions(snapshot, cluster_target, kinds.get(Kind.STREAM, ())):
        io.err(io.printable(note))
    picked = {kind: pick(documents(snapshot, kind), kind, names) for kind, names in kinds.items()}
    by_kind = {kind: of_kind for kind, (of_kind, _) in picked.items()}
    missing = combine_not_found(error for _, error in picked.values())
    if keep is not None:
        by_kind = {kind: [document for document in of_kind if keep(document)] for kind, of_kind in by_kind.items()}
    for key in snapshot.unreadable:
        io.err(unreadable_warning(key))
    if missing and not any(by_kind.values()):
        raise missing
    if output is Output.JSON or output is Output.YAML:
        items = [document for of_kind in by_kind.values() for document in of_kind]
        document = as_list(next(iter(kinds)).title if len(kinds) == 1 else "", items, snapshot.revision)
        (print_json if output is Output.JSON else print_yaml)(document)
    elif output is Output.JSONL:
        print_lines([document for of_kind in by_kind.values() for document in of_kind])
    elif output is Output.NAME:
        for kind, of_kind in by_kind.items():
            print_names(kind, of_kind)
    else:
        empty_kinds = [kind.plural for kind, of_kind in by_kind.items() if not of_kind]
        _print_tables({k: d for k, d in by_kind.items() if d}, headers=not no_headers, wide=output is Output.WIDE)
        if empty_kinds and not missing:
            io.err(f"no {' and no '.join(empty_kinds)} in cluster {cluster_target.cluster} ({cluster_target.origin})")
    if missing:
        io.flush()
        raise missing


def _print_tables(by_kind: dict[Kind, list[Doc]], *, headers: bool, wide: bool) -> None:
    """Print one table per kind. With several kinds, names get their kind as a prefix."""
    now = datetime.now().astimezone()
    for index, (kind, items) in enumerate(by_kind.items()):
        columns, cells = rows(kind, items, now, wide=wide)
        if len(by_kind) > 1 and kind is not Kind.EVENT:
            name_column = next((i for i, column in enumerate(columns) if column.title == "NAME"), 0)
            cells = [
                [*row[:name_column], f"{kind.value}/{document['metadata']['name']}", *row[name_column + 1 :]]
                for document, row in zip(items, cells, strict=True)
            ]
        if index and headers:
            io.out()
        print_table(columns, cells, headers=headers)
