"""Injects the faults that a drill requests, if the cluster policy allows drills.

The intent is marked running before the fault is injected, so a restarted daemon never injects it twice. The daemon
reverts the fault when its time is up, even after a restart or if the requester is gone.
"""

import asyncio
import contextlib
import signal
import time
from collections.abc import Callable

from infctl.adapters.pidfd import pidfd_send_signal
from infctl.domain.drill.daemon_fault import LONGEST_S, DaemonFault, DaemonFaultKind, read_order
from infctl.domain.operations.intents import State
from infctl.store.stamp import now_ms
from infctl_daemon.engine import roles
from infctl_daemon.node.context import NodeContext
from infctl_daemon.node.groups.group_loop import GroupLoop
from infctl_daemon.node.intents.handlers import IntentHandlers, IntentRefused
from infctl_daemon.node.intents.status import IntentEntry
from infctl_daemon.proc.tree import WatchedProcess

NOT_ALLOWED = "the cluster policy does not allow drills; set spec.drills.enabled with infctl policy edit"


class DrillFaults:
    """`loop_of` returns the loop of a group that this node owns."""

    def __init__(
        self, context: NodeContext, handlers: IntentHandlers, loop_of: Callable[[str], GroupLoop | None]
    ) -> None:
        self._context = context
        self._handlers = handlers
        self._loop_of = loop_of

    async def inject(self, entry: IntentEntry, resumed: bool) -> None:
        """Inject the fault, wait for its duration and revert it. Raises IntentRefused."""
        order = read_order(entry.intent.target, entry.intent.parameters)
        if isinstance(order, str):
            raise IntentRefused(order)
        if not resumed and not self._context.cluster.policy.drills.enabled:
            raise IntentRefused(NOT_ALLOWED)
        status = await self._handlers.begin(entry, [], [], resumed)
        if order.fault is DaemonFaultKind.XID_79:
            if not resumed and (refusal := self._context.gpus.inject_xid(order.pci, entry.intent.actor)):
                raise IntentRefused(refusal)
            await asyncio.sleep(seconds_left(order, status.began_ms, now_ms()))
            self._context.gpus.clear_injected_xid(order.pci)
            message = "the GPU fell off the bus and has recovered"
        elif order.fault is DaemonFaultKind.PAUSE_KV_INDEX:
            message = await self._pause_feeds(seconds_left(order, status.began_ms, now_ms()))
        else:
            message = "injected before the daemon restarted" if resumed else self._kill(order)
        if not resumed:
            self._context.counters.drilled_at = now_ms() / 1000.0
            with contextlib.suppress(OSError):  # on a full disk, the next run will not know of this drill
                self._context.state.save_drilled(self._context.counters.drilled_at)
        await self._handlers.close(entry, State.DONE, "drilled", message)

    async def _pause_feeds(self, seconds: float) -> str:
        """Leave gateways' requests for block hashes unanswered. Raises IntentRefused."""
        launches = [
            loop.executor.launch for loop in map(self._loop_of, self._context.cluster.specs) if loop is not None
        ]
        feeds = [launch.kv_feed for launch in launches if launch is not None and launch.kv_feed is not None]
        if not feeds:
            raise IntentRefused("no launch on this node publishes KV events")
        for feed in feeds:
            feed.paused_until = time.monotonic() + seconds
        await asyncio.sleep(seconds)
        noun = "feeds" if len(feeds) > 1 else "feed"
        return f"{len(feeds)} KV {noun} paused for {seconds:.0f} s"

    def _kill(self, order: DaemonFault) -> str:
        """Kill processes with SIGKILL, as in a crash. Raises IntentRefused."""
        group = order.target.partition("/")[2]
        loop = self._loop_of(group)
        launch = loop.executor.launch if loop is not None else None
        if launch is None or launch.name != order.launch or launch.tree is None:
            raise IntentRefused(f"launch {order.launch} is no longer running on this node")
        tree = launch.tree
        serving = [
            process
            for process in tree.living
            if process.ident == tree.main or roles.is_serving_process(process.title, process.parent)
        ]
        ranks = sorted(
            (process for process in serving if roles.count_ranks([process.title])), key=lambda process: process.title
        )
        victims: list[WatchedProcess] = ranks[-1:] if order.fault is DaemonFaultKind.KILL_RANK else serving
        if not victims:
            raise IntentRefused(f"group/{group} has no rank to kill on this node")
        self._context.log_of(group, launch.name).warning(
            "killed for a drill", pids=[process.ident.pid for process in victims]
        )
        for process in victims:
            pidfd_send_signal(process.fd, signal.SIGKILL)
        return f"killed {', '.join(process.title or 'the main process' for process in victims)}"


def seconds_left(order: DaemonFault, began_ms: float, now: float) -> float:
    """Return the seconds until the fault is reverted. A clock change never extends it."""
    return min(max(0.0, order.seconds - (now - began_ms) / 1000.0), order.seconds, LONGEST_S)
