"""`infctl usage`: who used what, from the gateways' history."""

import csv
from datetime import datetime, timedelta
from io import StringIO
from typing import Annotated, Any

import typer

from infctl.cli import io
from infctl.cli.options import ClusterFlags, NoHeaders, check_output
from infctl.cli.output.data import print_json, print_lines, print_yaml
from infctl.cli.output.table import print_cells
from infctl.cli.period import Until, parse_period
from infctl.cli.runner import run_async
from infctl.cli.tree import leaf
from infctl.client.connect import open_cluster
from infctl.client.query.history import History
from infctl.client.state.read import read_prefixes
from infctl.domain.errors import PartialFailure, UsageError
from infctl.store.stamp import now_ms
from infctl.store.usage_sums import HOUR, UsageTable
from infctl.view.history.merge import format_period, round_period
from infctl.view.history.usage import CSV_FIELDS, DIMENSIONS, csv_row, list_midnights, usage_table, usage_views
from infctl.view.models.base import as_document
from infctl.view.models.resources import as_list

HELP = """Show the requests, errors, tokens and latency of a period, by API key and model.

A request belongs to the period in which it started. Times are rounded down to minutes, and after three days to hours.
Exit code 7: the figures lack a gateway.

\b
Examples:
  infctl usage --since 1d --by key,model
  infctl usage --since yesterday --until today --by key
  infctl usage --since 2027-01-01 --by day,key -o csv > january.csv
"""
FORMATS = ("table", "wide", "json", "jsonl", "yaml", "csv")


def command() -> Any:
    return leaf("usage", usage, HELP)


def usage(
    cluster_flags: ClusterFlags,
    since: Annotated[
        str, typer.Option("--since", metavar="TIME", help="An age or a time, e.g. 7d or 14:00 (default: 1d).")
    ] = "",
    until: Until = "",
    by: Annotated[
        str, typer.Option("--by", metavar="FIELD,...", help="One row for each key, model, hour or day.")
    ] = "key,model",
    output: Annotated[str, typer.Option("-o", "--output", metavar="|".join(FORMATS), help="Output format.")] = "table",
    no_headers: NoHeaders = False,
) -> None:
    check_output(output, *FORMATS)
    fields = list(dict.fromkeys(filter(None, map(str.strip, by.split(",")))))
    if unknown := [name for name in fields if name not in DIMENSIONS]:
        raise UsageError(f"--by: unknown field {unknown[0]!r}", hint=f"some of: {', '.join(DIMENSIONS)}")
    since_ms, until_ms = round_period(*parse_period(since, until, timedelta(days=1), datetime.now()), now_ms())
    if since_ms == until_ms:
        hint = "usage knows minutes, and after three days hours; infctl streams ls --since lists single requests"
        raise UsageError("the period is too short", hint=hint)
    history, table = run_async(_read(since_ms, until_ms, fields, cluster_flags))
    documents = [as_document(view) for view in usage_views(table, fields, now_ms())]
    statuses = [document["status"] for document in documents]
    if output in ("json", "yaml"):
        (print_json if output == "json" else print_yaml)(as_list("Usage", documents))
    elif output == "jsonl":
        print_lines(documents)
    elif output == "csv":
        _print_csv(statuses, fields, headers=not no_headers)
    else:
        now = datetime.now().astimezone()
        period = format_period(since_ms, min(until_ms, now_ms()), now)
        titles, *rows = usage_table(statuses, fields, wide=output == "wide")
        if rows:
            print_cells(titles, rows, headers=not no_headers, right=range(len(fields), len(titles)))
            io.flush()
        io.err(f"requests that started {period}" if rows else f"no requests {period}")
        if cut := sum(status["cut"] for status in statuses):
            io.err(f"note: + marks a lower bound: {cut} of the requests lost their gateway")
    io.flush()
    for note in history.gaps:
        io.err(io.printable(f"note: {note}"))
    if history.missing:
        raise PartialFailure("; ".join(history.missing.values()), hint="infctl get gateways")


async def _read(
    since_ms: int, until_ms: int, fields: list[str], cluster_flags: ClusterFlags
) -> tuple[History, UsageTable]:
    cluster_target = cluster_flags.resolve()
    async with open_cluster(cluster_target) as (store, keys):
        history = History((await read_prefixes(store, keys, ("gateways",))).gateways, cluster_target)
    midnights = list_midnights(since_ms, until_ms, now_ms()) if "day" in fields else []
    table = await history.sum_usage(since_ms, until_ms, HOUR if "hour" in fields else 0, fields, midnights)
    history.check_answered()
    return history, table


def _print_csv(statuses: list[dict[str, Any]], fields: list[str], *, headers: bool) -> None:
    names = [*fields, *(name for name in CSV_FIELDS if name not in DIMENSIONS)]
    text = StringIO()
    writer = csv.DictWriter(text, names, extrasaction="ignore", lineterminator="\n")
    if headers:
        writer.writeheader()
    writer.writerows(map(csv_row, statuses))
    io.out(text.getvalue(), end="")
