"""`infctl wait`: block until objects meet a condition, for scripts."""

from dataclasses import replace
from typing import Annotated, Any

import typer

from infctl.cli import io
from infctl.cli.arguments import parse_objects
from infctl.cli.options import ClusterFlags
from infctl.cli.progress import parse_duration, print_progress
from infctl.cli.runner import run_async
from infctl.cli.tree import leaf
from infctl.client.connect import open_cluster
from infctl.client.query.wait import wait_for
from infctl.domain.errors import UsageError
from infctl.view.explain.wait_condition import parse

HELP = """Wait until all objects meet a condition. Exit code 4: timed out; 1: the condition can no longer be met.

A group is Ready when it is healthy and serving; Live, Progressing, ModelServed and AnswersRight are health conditions
reported by its daemon. Nodes, pools, endpoints, GPUs and gateways have only Ready.

\b
Examples:
  infctl wait group/llama-a group/llama-b --for ready --timeout 10m
  infctl wait node/gpu-07 --for=drained
  infctl wait group/llama-a --for=condition=Ready=False
  infctl wait group/llama-a --for=deleted
"""


def command() -> Any:
    return leaf("wait", wait, HELP)


def wait(
    cluster_flags: ClusterFlags,
    addresses: Annotated[list[str], typer.Argument(metavar="KIND/NAME...", show_default=False)],
    condition: Annotated[
        str, typer.Option("--for", metavar="WHAT", help="ready, condition=NAME[=False], drained or deleted.")
    ] = "condition=Ready",
    timeout: Annotated[str, typer.Option("--timeout", metavar="TIME", help="Timeout, e.g. 90s or 15m.")] = "5m",
    generation: Annotated[
        int, typer.Option("--generation", metavar="N", min=0, help="Minimum group generation that counts as Ready.")
    ] = 0,
) -> None:
    kinds = parse_objects(addresses)
    for kind, names in kinds.items():
        if not names:
            raise UsageError(f"name the {kind.plural} to wait for", hint=f"use {kind.value}/NAME")
    seconds = parse_duration(timeout, "--timeout")
    conditions = {
        (kind, name): replace(parse(condition, kind), generation=generation)
        for kind, names in kinds.items()
        for name in names
    }

    async def run() -> None:
        async with open_cluster(cluster_flags.resolve()) as (store, keys):
            await wait_for(store, keys, conditions, seconds, print_progress)
        for (kind, name), met_condition in conditions.items():
            io.out(f"{kind.value}/{name} {met_condition}")

    run_async(run())
