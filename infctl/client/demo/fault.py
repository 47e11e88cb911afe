"""The faults that the demo injects into a launch's processes."""

import contextlib
import signal
import time
from dataclasses import dataclass
from enum import StrEnum

import psutil

from infctl.client.local.ranks import tree


class Fault(StrEnum):
    KILL_RANK = "kill-rank"
    FREEZE_RANK = "freeze-rank"
    KILL_GROUP = "kill-group"
    NONE = "none"


@dataclass(frozen=True, slots=True)
class InjectedFault:
    """The fault and its time, taken before the system call: `at` in monotonic seconds, `at_ms` since the epoch."""

    what: str
    at: float
    at_ms: float


class Target:
    """A launch's processes, resolved in advance so that injecting the fault is a single system call."""

    def __init__(self, main_pid: int) -> None:
        self._tree = tree(main_pid)

    def inject(self, fault: Fault) -> InjectedFault:
        """Kill or freeze; psutil checks the start time, so no other process is hit."""
        rank, title = self._tree.ranks[-1]
        at = time.monotonic()
        at_ms = time.time() * 1000.0
        if fault is Fault.FREEZE_RANK:
            rank.send_signal(signal.SIGSTOP)
            return InjectedFault(f"SIGSTOP to {title} (pid {rank.pid})", at, at_ms)
        if fault is Fault.KILL_RANK:
            rank.send_signal(signal.SIGKILL)
            return InjectedFault(f"SIGKILL to {title} (pid {rank.pid})", at, at_ms)
        for process in self._tree.processes:
            with contextlib.suppress(psutil.Error):
                process.send_signal(signal.SIGKILL)
        return InjectedFault(f"SIGKILL to all {len(self._tree.processes)} processes", at, at_ms)
