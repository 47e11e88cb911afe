"""The fallback container: a process session, whose members are found by scanning /proc.

A process that leaves the session is found through its parent. One that loses both between two scans is missed.
"""

import asyncio
import subprocess
from typing import Final, Literal

from infctl.domain.errors import StartFailed
from infctl_daemon.proc import procfs, spawn
from infctl_daemon.proc.container import UNKNOWN, Container, ExitStatus, ResourceLimits, SpawnRequest
from infctl_daemon.proc.oom import OomKills
from infctl_daemon.proc.procfs import ProcessId

PREFIX: Final = "session:"


def main_of(child: subprocess.Popen[bytes]) -> ProcessId:
    """Identify a child. Only we can reap it, so its /proc entry exists even if it has exited."""
    stat = procfs.stat(child.pid)
    return stat.ident if stat else ProcessId(child.pid, 0)


def find_living(main: ProcessId) -> list[ProcessId]:
    """Scan for the session's live processes."""
    return [stat.ident for stat in procfs.members(procfs.snapshot(), main) if not stat.has_exited]


class ChildContainer:
    """A container whose main process a daemon started itself. `child` is None when that was an earlier daemon."""

    def __init__(self, main: ProcessId, child: subprocess.Popen[bytes] | None) -> None:
        self.main = main
        self._child = child

    def status_now(self) -> ExitStatus:
        return ExitStatus.of(self._child.poll()) if self._child else UNKNOWN

    async def status(self) -> ExitStatus:
        return self.status_now()


class SessionContainer(ChildContainer):
    kind: Literal["session"] = "session"

    def __init__(self, main: ProcessId, child: subprocess.Popen[bytes] | None) -> None:
        super().__init__(main, child)
        self._oom = OomKills.of(main.pid)

    @property
    def name(self) -> str:
        return f"{PREFIX}{self.main.pid}"

    def pids(self) -> frozenset[int] | None:
        return None

    def kill(self) -> bool:
        return False

    def oom_kills(self) -> int:
        return self._oom.since if self._oom else 0

    async def remove(self) -> bool:
        self.status_now()  # reaps the child
        return not await asyncio.to_thread(find_living, self.main)


class SessionDriver:
    kind: Literal["session"] = "session"

    def refuses(self, limits: ResourceLimits) -> str:
        return "a session cannot enforce resource limits" if limits.controllers else ""

    def name_of(self, launch: str) -> str:
        return ""

    async def start(self, request: SpawnRequest) -> Container:
        if refusal := self.refuses(request.limits):
            raise StartFailed(refusal, reason="LimitsUnavailable")
        child = spawn.start(request.argv, request.env, request.log, request.cwd, request.user)
        return SessionContainer(main_of(child), child)

    async def find(self, name: str, main: ProcessId) -> Container | None:
        if name != f"{PREFIX}{main.pid}":
            return None
        return SessionContainer(main, None) if await asyncio.to_thread(find_living, main) else None

    async def names(self) -> list[str]:
        """Return nothing: sessions are unmarked, and known only from the state file."""
        return []
