"""Moves a launch's load deadline while its load advances.

Invariants: progress on one host counts on all, because their ranks wait for each other; the deadline never moves past
`Restart.longest_load`.
"""

import asyncio
import time
from collections.abc import Callable

from infctl_daemon.node.context import NodeContext
from infctl_daemon.node.launch.state import Launch
from infctl_daemon.proc.exit_records import log_path
from infctl_daemon.proc.load_progress import LoadProgress

POLL_SECONDS = 5.0


async def extend_on_progress(context: NodeContext, launch: Launch, set_deadline: Callable[[float], None]) -> None:
    """Call `set_deadline` with the seconds that are left after each sign of progress, until the launch has loaded."""
    assert launch.tree is not None
    restart = launch.spec.restart
    final_deadline = time.monotonic() + restart.longest_load
    progress = LoadProgress(log_path(context.state_dir, launch.name))
    last_reports: set[str] = set()
    while not launch.checked:
        pids = [process.ident.pid for process in launch.tree.living]
        has_advanced = await asyncio.to_thread(progress.has_advanced, pids)
        if has_advanced:
            context.rank_keys.report_progress(launch.spec.name, launch.name, context.node)
        parts = context.cluster.parts.get(launch.name, {}).values()
        reports = {part.advanced_at for part in parts if part.advanced_at and part.node != context.node}
        if has_advanced or reports - last_reports:
            set_deadline(min(restart.load_deadline, final_deadline - time.monotonic()))
        last_reports = reports
        await asyncio.sleep(min(POLL_SECONDS, restart.load_deadline / 10))
