"""`infctl streams`: list, inspect and follow individual streams."""

import gc
from contextlib import aclosing
from datetime import datetime
from typing import Annotated, Any

import typer

from infctl.cli import io
from infctl.cli.arguments import parse_stream_id
from infctl.cli.commands import stream_replay as replay
from infctl.cli.options import ClusterFlags, Format, NoHeaders, Output, TextFormat, check_output
from infctl.cli.output.data import print_json, print_lines, print_names, print_yaml
from infctl.cli.output.page import print_page
from infctl.cli.output.table import print_table
from infctl.cli.runner import run_async
from infctl.cli.stream_options import StreamFlags
from infctl.cli.tree import LazyGroup, leaf
from infctl.cli.watch import watch_kinds
from infctl.client.connect import open_cluster
from infctl.client.query.positions import update_positions
from infctl.client.query.streams import fetch_details, follow
from infctl.client.state.read import read_prefixes
from infctl.domain.errors import UsageError
from infctl.view.describe.context import PageContext
from infctl.view.documents.build import Doc, stream_view
from infctl.view.documents.columns import rows
from infctl.view.kinds import Kind
from infctl.view.models.base import as_document
from infctl.view.models.resources import as_list
from infctl.view.state.snapshot import Snapshot
from infctl.view.streams.filter import StreamFilter
lazy from infctl.view.streams.report import page_of, report

HELP = """List, inspect, follow and replay streams.

Positions, attempts and budgets come from the read-only API of the gateway that owns the stream. Set its token with
INFCTL_READ_TOKEN_FILE or the context's read_token_file. See also `infctl migrate` and `infctl cancel`.
"""
SYNONYMS = {"list": "ls", "get": "ls", "describe": "show", "inspect": "show", "follow": "tail", "watch": "tail",
            "save": "export", "run": "replay"}  # fmt: skip
LS = """List streams, oldest first. Only running streams are shown unless --state is set.

\b
Examples:
  infctl streams ls
  infctl streams ls --group llama-a --older 5m
  infctl streams ls --client team-a --contract none -o json
  infctl streams ls --state ended --sort-by tokens
  infctl streams ls --group llama-a -w
"""
SHOW = """Show a stream's recovery contract, attempts, token positions and budgets.

--tokens adds the output so far. It requires the admin token, and the access is recorded as an event.

\b
Examples:
  infctl streams show r2al5f53qngelmatlhozgahjxy4
  infctl streams show r2al5f53qngelmatlhozgahjxy4 -o json
"""
TAIL = """Follow a stream until it ends, across worker and gateway failovers.

--tokens prints its text to stdout as it arrives. It requires the admin token, and the access is recorded as an event.

\b
Examples:
  infctl streams tail r2al5f53qngelmatlhozgahjxy4
  infctl streams tail r2al5f53qngelmatlhozgahjxy4 --tokens
"""

Id = Annotated[str, typer.Argument(metavar="stream/ID", show_default=False)]
Tokens = Annotated[bool, typer.Option("--tokens", help="Include the output; the access is recorded.")]
REFILTER_INTERVAL_S = 1.0  # seconds between re-evaluations of --older and --younger
SORT_KEYS = ("age", "tokens", "moves", "group", "state", "client")


def command() -> Any:
    return LazyGroup(
        "streams",
        help=HELP,
        synonyms=SYNONYMS,
        sections={
            "Commands": {
                "ls": ("List streams.", lambda: leaf("ls", ls, LS)),
                "show": ("Show a stream's details.", lambda: leaf("show", show, SHOW)),
                "tail": ("Follow a stream until it ends.", lambda: leaf("tail", tail, TAIL)),
                "export": ("Save a stream for replay.", lambda: leaf("export", replay.export, replay.EXPORT)),
                "replay": ("Replay a saved stream and compare.", lambda: leaf("replay", replay.replay, replay.REPLAY)),
            }
        },
    )


def ls(
    cluster_flags: ClusterFlags,
    *,
    stream_flags: StreamFlags,
    watch: Annotated[bool, typer.Option("-w", "--watch", help="Keep printing changes.")] = False,
    sort_by: Annotated[str, typer.Option("--sort-by", metavar="|".join(SORT_KEYS), help="Sort key.")] = "age",
    output: Format = Output.TABLE,
    no_headers: NoHeaders = False,
) -> None:
    if sort_by not in SORT_KEYS:
        raise UsageError(f"unknown sort key {sort_by!r}", hint=f"one of: {', '.join(SORT_KEYS)}")
    stream_filter = stream_flags.to_filter()
    if watch and sort_by != "age":
        raise UsageError("--sort-by cannot be combined with -w",
                         hint="infctl dashboard can sort a live list")  # fmt: skip
    if watch:
        run_async(_watch(stream_filter, output, no_headers, cluster_flags))
        return
    run_async(_ls(stream_filter, sort_by, output, no_headers, cluster_flags))


async def _watch(stream_filter: StreamFilter, output: Output, no_headers: bool, cluster_flags: ClusterFlags) -> None:
    snapshot = Snapshot()
    if stream_filter.nodes:
        async with open_cluster(cluster_flags.resolve()) as (store, keys):
            snapshot = await read_prefixes(store, keys, ("groups",))
    groups = stream_filter.places(snapshot)

    def matches(document: Doc) -> bool:
        return stream_filter.keeps(document, groups, datetime.now().astimezone())

    refilter_interval = REFILTER_INTERVAL_S if stream_filter.older or stream_filter.younger else 0.0
    await watch_kinds(
        {Kind.STREAM: []}, output, no_headers, matches, cluster_flags, refilter_interval=refilter_interval
    )


async def _ls(
    stream_filter: StreamFilter, sort_by: str, output: Output, no_headers: bool, cluster_flags: ClusterFlags
) -> None:
    gc.disable()  # as in `get`
    cluster_target = cluster_flags.resolve()
    now = datetime.now().astimezone()
    async with open_cluster(cluster_target) as (store, keys):
        snapshot = await read_prefixes(
            store, keys, ("streams", "gateways", *(("groups",) if stream_filter.nodes else ()))
        )
    for note in await update_positions(snapshot, cluster_target):
        io.err(io.printable(note))
    records = stream_filter.select(snapshot, now)
    if sort_by in ("tokens", "moves"):
        records.sort(key=lambda r: -(r.committed if sort_by == "tokens" else r.migrations))
    elif sort_by != "age":
        records.sort(key=lambda r: {"group": r.group, "state": r.state, "client": r.principal}[sort_by])
    documents = [as_document(stream_view(r.stream, r)) for r in records]
    if output in (Output.JSON, Output.YAML):
        (print_json if output is Output.JSON else print_yaml)(as_list(Kind.STREAM.title, documents, snapshot.revision))
    elif output is Output.JSONL:
        print_lines(documents)
    elif output is Output.NAME:
        print_names(Kind.STREAM, documents)
    elif documents:
        columns, cells = rows(Kind.STREAM, documents, now, wide=output is Output.WIDE)
        print_table(columns, cells, headers=not no_headers)
    else:
        io.err(f"no matching streams in cluster {cluster_target.cluster} ({cluster_target.origin})")


def show(cluster_flags: ClusterFlags, stream: Id, tokens: Tokens = False, output: TextFormat = "text") -> None:
    check_output(output, "text", "json", "yaml")
    run_async(_show(parse_stream_id(stream), tokens, output, cluster_flags))


async def _show(stream: str, tokens: bool, output: str, cluster_flags: ClusterFlags) -> None:
    cluster_target = cluster_flags.resolve()
    async with open_cluster(cluster_target) as (store, keys):
        choices = await fetch_details(store, keys, cluster_target, stream, content=tokens)
        page_context = PageContext(await read_prefixes(store, keys, ("events",)), datetime.now().astimezone())
    for details in choices:
        if details.error is not None:
            io.err(io.printable(f"note: showing data from etcd only: {details.error.message}"))
    if output != "text":
        items = [as_document(report(details.record, details.info)) for details in choices]
        listing = as_list("StreamReport", items)
        (print_json if output == "json" else print_yaml)(listing)
        return
    for index, details in enumerate(choices):
        if index:
            io.out("\n")
        print_page(page_of(page_context, details.record, details.info))
        if details.info is not None and (content := details.info.content) is not None:
            io.out(f"\n{io.paint('Tokens', 'bold')}\n  {' '.join(map(str, content.token_ids))}")
            io.out(f"\n{io.paint('Text', 'bold')}\n{io.printable(content.text)}")


def tail(cluster_flags: ClusterFlags, stream: Id, tokens: Tokens = False) -> None:
    run_async(_tail(parse_stream_id(stream), tokens, cluster_flags))


async def _tail(stream: str, tokens: bool, cluster_flags: ClusterFlags) -> None:
    """Print state changes: to stderr if the text goes to stdout, otherwise to stdout."""
    cluster_target = cluster_flags.resolve()
    previous_line = ""
    write = io.err if tokens else io.out
    async with (
        open_cluster(cluster_target) as (store, keys),
        aclosing(follow(store, keys, cluster_target, stream, content=tokens)) as changes,
    ):
        async for record, update in changes:
            location = ""
            if update.group:
                location = f" on group/{update.group}"
            elif update.state == "MIGRATING":
                location = f": {update.lost}"
            line = f"{update.state}{location}, epoch {update.term}.{update.attempt} at gateway/{record.owner}"
            if update.text:
                io.out(io.printable(update.text), end="")
                io.flush()
            if line != previous_line or not tokens:
                write(io.printable(f"{datetime.now():%H:%M:%S} {update.committed} tokens  {line}"))
                io.flush()
            previous_line = line
    write(io.printable(f"ended: {update.error or update.finish_reason}"))
