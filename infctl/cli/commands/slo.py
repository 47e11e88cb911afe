"""`infctl slo`: compare the impact of faults on clients with the objectives."""

from datetime import datetime
from typing import Any

import typer

from infctl.cli import io
from infctl.cli.options import ClusterFlags, Format, NoHeaders, Output
from infctl.cli.output.data import print_json, print_lines, print_yaml
from infctl.cli.output.table import print_cells, print_table
from infctl.cli.runner import run_async
from infctl.cli.tree import leaf
from infctl.client.connect import open_cluster
from infctl.client.query.slo import SloMeasurement, read_slo
from infctl.view.explain.bystanders import BYSTANDER_HEADS, BYSTANDER_TITLE, bystander_rows
from infctl.view.models.resources import as_list
from infctl.view.reports.slo import COLUMNS, SPENDERS, covered, explained, list_bystanders, objectives, spenders

HELP = """Show the recovery SLOs, how much of each error budget is spent, and which faults spent it.

The objectives are set in the policy (`infctl policy edit`): time until new requests avoid a failed group, the pause
that a client sees, lost tokens, and streams resumed in time. Planned migrations do not count. Gateways record the
impact of each fault, which is kept for seven days. What a recovery cost the streams that did not move is listed too,
and uses no budget. Exit code 1: a budget is exhausted; 4: no data.

\b
Examples:
  infctl slo
  infctl slo -o json | jq '.items[] | {name: .metadata.name, burn: .status.burn}'
"""


def command() -> Any:
    return leaf("slo", slo, HELP)


def slo(cluster_flags: ClusterFlags, output: Format = Output.TABLE, no_headers: NoHeaders = False) -> None:
    measurement = run_async(_read(cluster_flags))
    _show(measurement, output, headers=not no_headers)
    if measurement.since_ms is None:
        raise typer.Exit(4)
    raise typer.Exit(0 if all(standing.is_met for standing in measurement.standings) else 1)


async def _read(cluster_flags: ClusterFlags) -> SloMeasurement:
    async with open_cluster(cluster_flags.resolve()) as (store, keys):
        return await read_slo(store, keys)


def _show(measurement: SloMeasurement, output: Output, *, headers: bool) -> None:
    documents = objectives(measurement.standings, measurement.since_ms, measurement.now_ms)
    if output is Output.JSONL:
        print_lines(documents)
    elif output in (Output.JSON, Output.YAML):
        listing = as_list("Objective", documents, measurement.revision)
        (print_json if output is Output.JSON else print_yaml)(listing)
    elif output is Output.NAME:
        for document in documents:
            io.out(document["metadata"]["name"])
    else:
        now = datetime.now().astimezone()
        print_table(
            COLUMNS, [[column.cell(document, now) for column in COLUMNS] for document in documents], headers=headers
        )
        if rows := spenders(documents, now):
            io.out("")
            print_cells(SPENDERS, rows, headers=headers, flex=True)
            if fault_id := explained(documents):
                io.out("")
                io.out(f"Details of a fault: infctl explain fault/{fault_id}")
        if rows := bystander_rows(list_bystanders(measurement.standings), now):
            io.out("")
            if headers:
                io.out(f"{BYSTANDER_TITLE}:")
            print_cells(BYSTANDER_HEADS, rows, headers=headers)
        io.flush()
        unrecoverable = sum(impact.bound for impact in measurement.damages)
        if unrecoverable:
            io.err(
                f"not counted: {unrecoverable} failed streams that crash engines, "
                "or whose clients had been told that they were not recoverable"
            )
        longest_window = max(standing.objective.window for standing in measurement.standings)
        if coverage := covered(measurement.since_ms, measurement.now_ms, longest_window):
            io.err(coverage)
