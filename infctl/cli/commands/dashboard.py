"""`infctl dashboard`: the interactive terminal dashboard."""

import gc
import sys
from itertools import takewhile
from pathlib import Path
from typing import Annotated, Any
lazy import asyncio

import typer

from infctl.cli import io
from infctl.cli.options import ClusterFlags
from infctl.cli.tree import leaf
from infctl.domain.errors import StoreUnavailable, UsageError
lazy from infctl.client.connect import ClusterTarget
lazy from infctl.tui.app import Dashboard
lazy from infctl.tui.feed import ClusterFeed, Feed, RecordingFeed
lazy from infctl.tui.settings import Settings
lazy from infctl.view.kinds import nearest

HELP = """Watch and manage the cluster in the terminal.

The first screen plots each model's last hour. Other views show nodes, groups, GPUs, streams, gateways, events, logs,
and the use of models and keys.

Press `?` for the key bindings. Each action shows the infctl command it will run and asks for confirmation. Without a
terminal, or with --once, one snapshot is printed as text.

\b
Examples:
  infctl dashboard
  infctl dashboard --view streams --read-only
  infctl dashboard --record night.jsonl
  infctl dashboard --replay night.jsonl
  infctl dashboard --once --view gpus
"""

VIEWS = ("overview", "load", "nodes", "groups", "gpus", "streams", "gateways", "events", "logs", "models", "keys")
ONCE_TIMEOUT_S = 10.0
DEFAULT_SIZE = (120, 50)  # columns and lines when there is no terminal


def command() -> Any:
    return leaf("dashboard", dashboard, HELP)


def dashboard(
    cluster_flags: ClusterFlags,
    view: Annotated[str, typer.Option("--view", metavar="VIEW", help=f"One of: {', '.join(VIEWS)}.")] = "overview",
    once: Annotated[bool, typer.Option("--once", help="Print one snapshot as text and exit.")] = False,
    read_only: Annotated[bool, typer.Option("--read-only", help="Start with actions locked.")] = False,
    record: Annotated[Path | None, typer.Option("--record", metavar="FILE", help="Record the session.")] = None,
    replay: Annotated[Path | None, typer.Option("--replay", metavar="FILE", help="Replay a recording.")] = None,
    plain: Annotated[bool, typer.Option("--ascii", help="Use only ASCII characters.")] = False,
    light: Annotated[bool, typer.Option("--light", help="Use colours for a light background.")] = False,
) -> None:
    if view not in VIEWS:
        suggestion = nearest(view, list(VIEWS))
        hint = f"did you mean {suggestion}?" if suggestion else f"one of: {', '.join(VIEWS)}"
        raise UsageError(f"unknown view {view!r}", hint=hint)
    if record and replay:
        raise UsageError("--record cannot be combined with --replay")

    once = once or not all(io.is_tty(stream) for stream in (sys.stdin, sys.stdout, sys.stderr))
    cluster_target: ClusterTarget | None = None
    feed: Feed
    if replay:
        feed = RecordingFeed(replay)
    else:
        cluster_target = cluster_flags.resolve()
        feed = ClusterFeed(cluster_target, record)
    flag_values = {
        "--endpoints": cluster_flags.endpoints,
        "--context": cluster_flags.context,
        "--cluster": cluster_flags.cluster,
    }
    settings = Settings(
        target=cluster_target,
        cluster=tuple(word for flag, value in flag_values.items() if value for word in (flag, value)),
        view=view,
        locked=read_only,
        protected=cluster_target is not None and cluster_target.protected,
        plain=plain,
        light=light,
        once=once,
    )
    _run(Dashboard(feed, settings, _freeze_heap), once=once)


def _freeze_heap() -> None:
    """Exclude the loaded snapshot from garbage collection, whose repeated scans would delay key presses."""
    gc.freeze()
    gc.set_threshold(50_000, 2000, 100)


def _run(app: Dashboard, *, once: bool) -> None:
    """Run the dashboard and re-raise any error from its feed."""
    gc.set_threshold(1_000_000)  # the initial load creates hundreds of thousands of long-lived records
    if not once:
        app.run()
        if app.failure is not None:
            raise app.failure
        for job in app.jobs.all:
            if job.arguments[0] == "drain" and job.code not in (0, None):
                targets = " ".join(takewhile(lambda word: not word.startswith("-"), job.arguments[1:]))
                io.err(io.printable(f"the drain may still be running: infctl drain {targets} --monitor"))
        if app.return_code:
            raise typer.Exit(app.return_code)
        return

    async def render_once() -> str | None:
        width = io.width(DEFAULT_SIZE[0])
        async with asyncio.timeout(ONCE_TIMEOUT_S):
            return await app.run_async(headless=True, size=(width, DEFAULT_SIZE[1]))

    try:
        text = asyncio.run(render_once())
    except TimeoutError:
        outage = app.last_update.away if app.last_update else ""
        raise StoreUnavailable(
            f"etcd did not respond within {ONCE_TIMEOUT_S:g} s{f': {outage}' if outage else ''}"
        ) from None
    if app.failure is not None:
        raise app.failure
    if app.return_code:
        raise typer.Exit(app.return_code)
    io.out(text or "")
