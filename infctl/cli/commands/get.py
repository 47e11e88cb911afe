"""`infctl get`: list objects of one or more kinds from one snapshot."""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated, Any

import typer

from infctl.cli.arguments import subject_of, wanted
from infctl.cli.options import Cluster, ContextName, Endpoints, Format, Labels, NoHeaders, Output
from infctl.cli.tree import leaf
from infctl.domain.errors import UsageError
from infctl.view.kinds import Kind

if TYPE_CHECKING:
    from collections.abc import Callable

    from infctl.view.documents.build import Doc

HELP = """List objects: nodes, gpus, pools, groups, endpoints, streams, gateways, events.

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
    what: Annotated[
        list[str], typer.Argument(metavar="KIND[,KIND...] | KIND NAME... | KIND/NAME...", show_default=False)
    ],
    output: Format = Output.TABLE,
    watch: Annotated[bool, typer.Option("-w", "--watch", help="Keep printing changes.")] = False,
    no_headers: NoHeaders = False,
    labels: Labels = "",
    subject: Annotated[str, typer.Option("--for", metavar="KIND/NAME", help="Only events about this object.")] = "",
    endpoints: Endpoints = "",
    context: ContextName = "",
    cluster: Cluster = "",
) -> None:
    kinds = wanted(what)
    about = ""
    if subject:
        if list(kinds) != [Kind.EVENT]:
            raise UsageError("--for applies only to events", hint=f"infctl get events --for {subject}")
        about = subject_of(subject)
    if labels and list(kinds) != [Kind.NODE]:
        raise UsageError("-l applies only to nodes", hint=f"infctl get nodes -l {labels}")
    from infctl.cli.runner import run_async

    keep = (lambda document: document["status"]["subject"] == about) if about else None
    if labels:
        from infctl.view.state.labels import carries, labels_of

        chosen = labels_of(labels)
        keep = lambda document: carries(document["status"]["labels"], chosen)  # noqa: E731
    if watch:
        from infctl.cli.watch import watch_kinds

        run_async(watch_kinds(kinds, output, no_headers, keep, endpoints, context, cluster))
        return
    run_async(show_kinds(kinds, output, no_headers, keep, endpoints, context, cluster))


async def show_kinds(
    kinds: dict[Kind, list[str]],
    output: Output,
    no_headers: bool,
    keep: Callable[[Doc], bool] | None,
    endpoints: str,
    context: str,
    cluster: str,
) -> None:
    """Print the requested objects that pass `keep`. Raises NotFound for names that do not exist."""
    import gc

    from infctl.cli import io
    from infctl.client.connect import find_cluster, open_cluster
    from infctl.client.query.positions import update_positions
    from infctl.client.state.read import first_of, pick, read_snapshot, unreadable_warning
    from infctl.view.documents.build import as_list, documents

    gc.disable()  # everything read here lives until exit, and scanning 20,000 streams is slow
    place = find_cluster(endpoints, context, cluster)
    async with open_cluster(place) as (store, keys):
        snapshot = await read_snapshot(store, keys, [*kinds, Kind.GATEWAY] if Kind.STREAM in kinds else kinds)
    for note in await update_positions(snapshot, place, kinds.get(Kind.STREAM, ())):
        io.err(io.printable(note))
    picked = {kind: pick(documents(snapshot, kind), kind, names) for kind, names in kinds.items()}
    found = {kind: there for kind, (there, _) in picked.items()}
    missing = first_of(error for _, error in picked.values())
    if keep is not None:
        found = {kind: [document for document in there if keep(document)] for kind, there in found.items()}
    for key in snapshot.unreadable:
        io.err(unreadable_warning(key))
    if missing and not any(found.values()):
        raise missing
    if output is Output.JSON or output is Output.YAML:
        from infctl.cli.output.data import print_json, print_yaml

        items = [document for of_kind in found.values() for document in of_kind]
        document = as_list(next(iter(kinds)) if len(kinds) == 1 else None, items, snapshot.revision)
        (print_json if output is Output.JSON else print_yaml)(document)
    elif output is Output.JSONL:
        from infctl.cli.output.data import print_lines

        print_lines([document for of_kind in found.values() for document in of_kind])
    elif output is Output.NAME:
        from infctl.cli.output.data import print_names

        for kind, of_kind in found.items():
            print_names(kind, of_kind)
    else:
        nothing = [kind.plural for kind, of_kind in found.items() if not of_kind]
        _tables({k: d for k, d in found.items() if d}, headers=not no_headers, wide=output is Output.WIDE)
        if nothing and not missing:
            io.err(f"no {' and no '.join(nothing)} in cluster {place.cluster} ({place.origin})")
    if missing:
        io.flush()
        raise missing


def _tables(found: dict[Kind, list[Doc]], *, headers: bool, wide: bool) -> None:
    """Print one table per kind. With several kinds, names get their kind as a prefix."""
    from datetime import datetime

    from infctl.cli import io
    from infctl.cli.output.table import print_table
    from infctl.view.documents.columns import rows

    now = datetime.now().astimezone()
    for n, (kind, documents) in enumerate(found.items()):
        columns, cells = rows(kind, documents, now, wide=wide)
        if len(found) > 1:
            at = next((i for i, column in enumerate(columns) if column.title == "NAME"), 0)
            cells = [[*row[:at], f"{kind.value}/{d['metadata']['name']}", *row[at + 1:]] if kind is not Kind.EVENT
                     else row for d, row in zip(documents, cells, strict=True)]  # fmt: skip
        if n and headers:
            io.out()
        print_table(columns, cells, headers=headers)
