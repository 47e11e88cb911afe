"""`infctl controller`: show, pause or resume the controller."""

from collections.abc import Callable
from datetime import datetime
from typing import Any

import msgspec
import typer

from infctl.cli import io
from infctl.cli.confirmation import ConfirmFlags, Risk, confirm_change
from infctl.cli.options import ClusterFlags, Reason, TextFormat, Yes, check_output
from infctl.cli.output.data import print_json, print_yaml
from infctl.cli.runner import run_async
from infctl.cli.tree import LazyGroup, leaf
from infctl.client.connect import open_cluster
from infctl.client.ops.controller import set_paused
from infctl.client.state.read import read_prefixes
from infctl.ports.store import Store
from infctl.store.keys import Keys
from infctl.view.reports.controller import ControllerView, controller_view, lines

HELP = """Show, pause or resume the controller, which places, replaces, scales and rolls out the groups of pools with a
template. The node daemons elect one of themselves to run it. Serving never depends on it.
"""

STATUS = """Show which node runs the controller. Exit code 1: none does, or it is paused or blocked.

\b
Examples:
  infctl controller status
  infctl controller status -o json | jq -r .leader
"""

PAUSE = """Stop the controller from adding, replacing and removing groups, in all pools, until it is resumed.

Groups keep serving, daemons still restart crashed engines, and drains that have begun run to their end.

\b
Examples:
  infctl controller pause -m "switch maintenance"
"""

RESUME = """Let the controller change groups again.

\b
Examples:
  infctl controller resume
"""


def command() -> Any:
    return LazyGroup(
        "controller",
        help=HELP,
        synonyms={"show": "status", "get": "status", "stop": "pause", "start": "resume", "unpause": "resume"},
        sections={
            "Commands": {
                "status": ("Show which node runs the controller.", lambda: leaf("status", status, STATUS)),
                "pause": ("Stop it from changing groups.", lambda: leaf("pause", _build_switch(paused=True), PAUSE)),
                "resume": ("Let it change groups again.", lambda: leaf("resume", _build_switch(paused=False), RESUME)),
            }
        },
    )


def status(cluster_flags: ClusterFlags, output: TextFormat = "text") -> None:
    check_output(output, "text", "json", "yaml")

    async def run() -> ControllerView:
        async with open_cluster(cluster_flags.resolve()) as (store, keys):
            return await _show(store, keys, output)

    if run_async(run()).state != "running":
        raise typer.Exit(1)


def _build_switch(*, paused: bool) -> Callable[..., None]:
    def switch(cluster_flags: ClusterFlags, reason: Reason = "", yes: Yes = False, output: TextFormat = "text") -> None:
        check_output(output, "text", "json", "yaml")
        cluster_target = cluster_flags.resolve()
        question = f"{'Pause' if paused else 'Resume'} the controller?"
        confirmed_reason = confirm_change(question, Risk.LOW, "controller", ConfirmFlags(reason, yes), cluster_target)

        async def run() -> None:
            async with open_cluster(cluster_target) as (store, keys):
                changed = await set_paused(store, keys, paused=paused, reason=confirmed_reason)
                if output != "text":
                    await _show(store, keys, output)
                elif changed:
                    io.out(f"controller {'paused' if paused else 'resumed'}")
                else:
                    io.out(f"controller is {'already' if paused else 'not'} paused")

        run_async(run())

    return switch


async def _show(store: Store, keys: Keys, output: str) -> ControllerView:
    view = controller_view(await read_prefixes(store, keys, ("nodes", "pools")))
    if output == "text":
        for line in lines(view, datetime.now().astimezone()):
            io.out(io.printable(line))
    else:
        (print_json if output == "json" else print_yaml)(msgspec.to_builtins(view))
    return view
