"""`infctl streams`: list, inspect and follow individual streams."""

import gc
from collections.abc import Sequence
from contextlib import aclosing
from datetime import datetime, timedelta
from functools import partial
from typing import Annotated, Any

import typer

from infctl.cli import io
from infctl.cli.arguments import parse_stream_id
from infctl.cli.commands import stream_replay as replay
from infctl.cli.options import ClusterFlags, Format, NoHeaders, Output, TextFormat, check_output
from infctl.cli.output.data import print_json, print_lines, print_names, print_yaml
from infctl.cli.output.page import print_page
from infctl.cli.output.table import print_table
from infctl.cli.period import Until, parse_period
from infctl.cli.runner import run_async
from infctl.cli.stream_options import StreamFlags
from infctl.cli.tree import LazyGroup, leaf
from infctl.cli.watch import watch_kinds
from infctl.client.connect import ClusterTarget, open_cluster
from infctl.client.query.history import QUICK_TIMEOUT_S, History
from infctl.client.query.positions import update_positions
from infctl.client.query.streams import fetch_details, follow
from infctl.client.state.read import read_prefixes
from infctl.domain.errors import NotFound, UsageError
from infctl.store.records.history import MAX_ROWS, RequestRow
from infctl.store.stamp import now_ms
from infctl.store.stream_intents import read_streams
from infctl.store.usage_sums import DAY
from infctl.view.describe.context import PageContext
from infctl.view.documents.build import Doc, stream_view
from infctl.view.documents.columns import COLUMNS, Column, tabulate
from infctl.view.history.merge import SORT_KEYS, RequestFilter
from infctl.view.history.requests import REQUEST_COLUMNS, request_view
from infctl.view.kinds import Kind
from infctl.view.models.base import as_document
from infctl.view.models.resources import as_list
from infctl.view.state.snapshot import Snapshot
from infctl.view.streams.filter import StreamFilter
lazy from infctl.client.query.explain import explain_stream
lazy from infctl.view.streams.report import page_of, report

HELP = """List, inspect, follow and replay streams.

Positions, attempts and budgets come from the read-only API of the gateway that owns the stream. Set its token with
INFCTL_READ_TOKEN_FILE or the context's read_token_file. See also `infctl migrate` and `infctl cancel`.
"""
SYNONYMS = {"list": "ls", "get": "ls", "describe": "show", "inspect": "show", "follow": "tail", "watch": "tail",
            "save": "export", "run": "replay"}  # fmt: skip
LS = """List streams, oldest first. Only running streams are shown unless --state is set.

With --since or --until, list the requests that started in that period, with their latency, from the gateways' history.
Sorting by ttft or duration implies --since 1h.

\b
Examples:
  infctl streams ls
  infctl streams ls --since 14:00 --until 14:05 --sort-by ttft
  infctl streams ls --since 1d --state failed,refused
  infctl streams ls --group llama-a --older 5m
  infctl streams ls --client team-a --contract none -o json
  infctl streams ls --state ended --sort-by tokens
  infctl streams ls --group llama-a -w
"""
SHOW = """Show a stream's recovery contract, attempts, token positions and budgets.

The id may be any that its client saw. Of a request that ended long ago, it shows what `infctl explain` does.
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
LATENCIES = ("ttft", "duration")  # which only the history has
DEFAULT_LIMIT = 1000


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
    sort_by: Annotated[str, typer.Option("--sort-by", metavar="KEY", help=f"One of: {', '.join(SORT_KEYS)}.")] = "age",
    since: Annotated[
        str, typer.Option("--since", metavar="TIME", help="List past requests from this age or time on.")
    ] = "",
    until: Until = "",
    limit: Annotated[
        int, typer.Option("--limit", metavar="N", min=1, max=MAX_ROWS - 1, help="Maximum number of past requests.")
    ] = DEFAULT_LIMIT,
    output: Format = Output.TABLE,
    no_headers: NoHeaders = False,
) -> None:
    if sort_by not in SORT_KEYS:
        raise UsageError(f"unknown sort key {sort_by!r}", hint=f"one of: {', '.join(SORT_KEYS)}")
    if watch and (since or until):
        raise UsageError("--since and --until cannot be combined with -w")
    if watch and sort_by != "age":
        raise UsageError("--sort-by cannot be combined with -w",
                         hint="infctl dashboard can sort a live list")  # fmt: skip
    if since or until or sort_by in LATENCIES:
        since_ms, until_ms = parse_period(since, until, timedelta(hours=1), datetime.now())
        request_filter = stream_flags.to_request_filter(int(since_ms), int(until_ms or now_ms() + DAY))
        run_async(_ls_history(request_filter, sort_by, limit, output, no_headers, cluster_flags))
        return
    stream_filter = stream_flags.to_filter()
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
    listing = as_list(Kind.STREAM.title, documents, snapshot.revision)
    _print_listing(listing, COLUMNS[Kind.STREAM], output, no_headers, cluster_target)


async def _ls_history(
    request_filter: RequestFilter,
    sort_by: str,
    limit: int,
    output: Output,
    no_headers: bool,
    cluster_flags: ClusterFlags,
) -> None:
    gc.disable()
    cluster_target = cluster_flags.resolve()
    async with open_cluster(cluster_target) as (store, keys):
        history = History((await read_prefixes(store, keys, ("gateways",))).gateways, cluster_target)
    requests = await history.list_requests(request_filter, sort_by, limit + 1)
    history.check_answered()
    listing = as_list("Request", [as_document(request_view(row)) for row in requests[:limit]])
    _print_listing(listing, REQUEST_COLUMNS, output, no_headers, cluster_target)
    io.flush()
    if len(requests) > limit:
        io.err(f"note: these are only the first {limit}; raise --limit, or ask for a shorter period")
    for note in history.notes:
        io.err(io.printable(f"note: {note}"))


def _print_listing(
    listing: Doc, columns: Sequence[Column], output: Output, no_headers: bool, cluster_target: ClusterTarget
) -> None:
    documents = listing["items"]
    if output in (Output.JSON, Output.YAML):
        (print_json if output is Output.JSON else print_yaml)(listing)
    elif output is Output.JSONL:
        print_lines(documents)
    elif output is Output.NAME:
        print_names(Kind.STREAM, documents)
    elif documents:
        now = datetime.now().astimezone()
        print_table(*tabulate(columns, documents, now, wide=output is Output.WIDE), headers=not no_headers)
    else:
        io.err(f"no matching streams in cluster {cluster_target.cluster} ({cluster_target.origin})")


def show(cluster_flags: ClusterFlags, stream: Id, tokens: Tokens = False, output: TextFormat = "text") -> None:
    check_output(output, "text", "json", "yaml")
    run_async(_show(parse_stream_id(stream), tokens, output, cluster_flags))


async def _show(stream: str, tokens: bool, output: str, cluster_flags: ClusterFlags) -> None:
    cluster_target = cluster_flags.resolve()
    async with open_cluster(cluster_target) as (store, keys):
        snapshot = await read_prefixes(store, keys, ("events", "gateways"))
        page_context = PageContext(snapshot, datetime.now().astimezone())
        fetch = partial(fetch_details, store, keys, cluster_target, content=tokens)
        try:
            choices = await fetch(stream)
        except NotFound:
            history = History(snapshot.gateways, cluster_target, QUICK_TIMEOUT_S)
            if not (requests := await history.find_requests(stream)):
                raise
            if not tokens and not await read_streams(store, keys, requests[0].id):
                await _show_remembered(page_context, cluster_target, requests[0], output)
                return
            choices = await fetch(requests[0].id)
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


async def _show_remembered(context: PageContext, cluster_target: ClusterTarget, row: RequestRow, output: str) -> None:
    if output == "text":
        print_page((await explain_stream(context, cluster_target, row.id)).page)
    else:
        (print_json if output == "json" else print_yaml)(as_list("Request", [as_document(request_view(row))]))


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
