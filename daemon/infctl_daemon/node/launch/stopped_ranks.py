"""Finds the ranks of a launch that a signal has stopped (process state T)."""

import asyncio
import contextlib
import os

from infctl.domain.group.heartbeat import StoppedRanks, choose_stopped_seconds
from infctl_daemon.engine import roles
from infctl_daemon.node.launch.state import Launch
from infctl_daemon.runtime.ticker import next_tick


def stopped_ranks(launch: Launch) -> tuple[tuple[str, int], ...]:
    """Return the title and the CPU time, in clock ticks, of each stopped rank on this host."""
    ranks = []
    for process in launch.tree.living if launch.tree else ():
        if roles.is_serving_process(process.title, process.parent) and roles.count_ranks([process.title]):
            with contextlib.suppress(OSError, IndexError):  # it has just exited
                fields = os.pread(process.stat_fd, 1024, 0).rpartition(b")")[2].split(None, 13)
                if fields[0] == b"T":
                    ranks.append((process.title, int(fields[11]) + int(fields[12])))
    return tuple(ranks)


async def wait_for_stopped_rank(launch: Launch, interval: float) -> str:
    """Poll until a rank has been stopped for too long, and return the evidence."""
    loop = asyncio.get_running_loop()
    stopped = StoppedRanks()
    evidence = ""
    while not evidence:
        await next_tick(interval)
        if launch.checked:  # until it has loaded, the load deadline applies
            stopped = stopped.seen(stopped_ranks(launch), loop.time())
            max_seconds = choose_stopped_seconds(launch.start_seconds, launch.spec.health.hang)
            evidence = stopped.evidence(loop.time(), max_seconds)
    return evidence
