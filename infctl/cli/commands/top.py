"""`infctl top`: show the current load on the cluster."""

import sys
from contextlib import aclosing
from datetime import datetime
from typing import Annotated, Any

import typer

from infctl.cli import io
from infctl.cli.options import ClusterFlags, Format, NoHeaders, Output
from infctl.cli.output.data import print_json, print_lines, print_yaml
from infctl.cli.output.table import print_table
from infctl.cli.runner import run_async
from infctl.cli.tree import leaf
from infctl.client.connect import open_cluster
from infctl.client.query.top import TopSample, sample_loads
from infctl.domain.errors import UsageError
from infctl.view.kinds import WORDS, nearest
from infctl.view.models.resources import as_list
from infctl.view.top.columns import COLUMNS
from infctl.view.top.loads import TopKind

HELP = """Show the current load by node, pool, group, GPU, gateway or API key: streams, tokens, latency, memory.

Gateways publish stream counts and latencies every two seconds. Latencies cover the last minute and are those of the
slowest gateway. GPU figures come from the node daemons. For keys, the requests that ended in the last minute and their
tokens are counted. For pools, CONTEXTS/KV is the share of the caches that live conversations need, and WAITING counts
the steps that wait for room.

\b
Examples:
  infctl top groups
  infctl top pools
  infctl top gpus -w
  infctl top keys
  infctl top nodes -o json | jq '.items[].status.gpuMemoryUsedBytes'
"""

REFRESH_INTERVAL_S = 2.0
TOP_KINDS = ("nodes", "pools", "groups", "gpus", "gateways", "keys")


def command() -> Any:
    return leaf("top", top, HELP)


def top(
    cluster_flags: ClusterFlags,
    kind_name: Annotated[str, typer.Argument(metavar="nodes|pools|groups|gpus|gateways|keys", show_default=False)],
    watch: Annotated[bool, typer.Option("-w", "--watch", help="Refresh every two seconds.")] = False,
    output: Format = Output.TABLE,
    no_headers: NoHeaders = False,
) -> None:
    plural = kind.plural if (kind := WORDS.get(kind_name)) else kind_name
    if plural not in TOP_KINDS:
        suggestion = nearest(kind_name, list(TOP_KINDS))
        raise UsageError(
            f"top does not support {kind_name!r}",
            hint=f"did you mean {suggestion}?" if suggestion else f"one of: {', '.join(TOP_KINDS)}",
        )
    if watch and output in (Output.YAML, Output.NAME):
        raise UsageError(f"-w does not support -o {output}", hint="-o jsonl prints each refresh as JSON lines")
    run_async(_top(plural, watch, output, no_headers, cluster_flags))


async def _top(plural: str, watch: bool, output: Output, no_headers: bool, cluster_flags: ClusterFlags) -> None:
    cluster_target = cluster_flags.resolve()
    kind = TopKind(plural)
    reported_nodes: set[str] = set()
    in_place = watch and io.is_tty(sys.stdout) and output in (Output.TABLE, Output.WIDE)
    async with (
        open_cluster(cluster_target) as (store, keys),
        aclosing(sample_loads(store, keys, cluster_target, kind, REFRESH_INTERVAL_S)) as samples,
    ):
        async for sample in samples:
            if in_place:
                io.out("\x1b[H\x1b[J", end="")
            _show(sample, kind, output, watch=watch, headers=not no_headers)
            for node, problem in sorted(sample.errors.items()):
                if node not in reported_nodes:
                    io.err(io.printable(f"note: no sample from node/{node}: {problem}"))
            reported_nodes |= set(sample.errors)
            if sample.away:
                io.err(f"etcd is unreachable ({sample.away}); showing stale data")
            io.flush()
            if not watch:
                return


def _show(sample: TopSample, kind: TopKind, output: Output, *, watch: bool, headers: bool) -> None:
    if output is Output.JSONL or (watch and output is Output.JSON):
        print_lines(sample.items)
        return
    if output in (Output.JSON, Output.YAML):
        listing = as_list(f"{kind.value[:-1].capitalize()}Load", sample.items, sample.revision)
        (print_json if output is Output.JSON else print_yaml)(listing)
        return
    if output is Output.NAME:
        for document in sample.items:
            io.out(f"{kind.value[:-1]}/{document['metadata']['name']}")
        return
    if not sample.items:
        io.err("no requests in the last minute" if kind == "keys" else f"no {kind}")
        return
    now = datetime.now().astimezone()
    columns = [column for column in COLUMNS[kind] if output is Output.WIDE or not column.wide]
    if watch:
        io.out(f"{now:%H:%M:%S}")
    print_table(columns, [[column.cell(d, now) for column in columns] for d in sample.items], headers=headers)
