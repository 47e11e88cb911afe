"""A container backed by a dedicated cgroup v2, whose members the kernel can list and kill atomically.

The main process enters the cgroup before it executes the engine, so all descendants are inside. Each launch has one
cgroup, whose name identifies the daemon.
"""

import asyncio
import contextlib
import os
import signal
import subprocess
from pathlib import Path
from typing import Final, Literal

from infctl.domain.errors import StartFailed
from infctl_daemon.proc import cgroupfs, spawn
from infctl_daemon.proc.container import Container, ResourceLimits, SpawnRequest
from infctl_daemon.proc.exec_request import ExecRequest
from infctl_daemon.proc.procfs import ProcessId
from infctl_daemon.proc.session import ChildContainer, main_of

PREFIX: Final = "cgroup:"
# enough for `enter.py`; the engine's environment is in the request file
MINIMAL_ENV = {"PATH": "/usr/bin:/bin", "LC_ALL": "C.UTF-8"}


class CgroupContainer(ChildContainer):
    kind: Literal["cgroup"] = "cgroup"

    def __init__(self, path: Path, main: ProcessId, child: subprocess.Popen[bytes] | None) -> None:
        self._path = path
        super().__init__(main, child)

    @property
    def name(self) -> str:
        return f"{PREFIX}{self._path}"

    def pids(self) -> frozenset[int] | None:
        return cgroupfs.pids(self._path)

    def kill(self) -> bool:
        return cgroupfs.kill(self._path)

    def oom_kills(self) -> int:
        return cgroupfs.oom_kills(self._path)

    async def remove(self) -> bool:
        for _ in range(20):
            self.status_now()  # reaps the child
            if cgroupfs.remove(self._path):
                return True
            if cgroupfs.pids(self._path):
                return False
            await asyncio.sleep(0.05)  # the kernel removes members shortly after they exit
        return False


class CgroupDriver:
    """Creates `<parent>/infctl-<launch>.<mark>`; `mark` identifies the daemon. Request files go into `folder`."""

    kind: Literal["cgroup"] = "cgroup"

    def __init__(self, parent: Path, mark: str, folder: Path) -> None:
        self._parent = parent
        self._mark = mark
        self._folder = folder

    def _path(self, launch: str) -> Path:
        return self._parent / f"infctl-{launch}.{self._mark}"

    def refuses(self, limits: ResourceLimits) -> str:
        missing = limits.controllers - cgroupfs.delegate(self._parent, limits.controllers)
        return f"no cgroup controller for {', '.join(sorted(missing))} in {self._parent}" if missing else ""

    def name_of(self, launch: str) -> str:
        return f"{PREFIX}{self._path(launch)}"

    async def start(self, request: SpawnRequest) -> Container:
        if refusal := self.refuses(request.limits):
            raise StartFailed(refusal, reason="LimitsUnavailable")
        cgroup = self._path(request.launch)
        cgroup.mkdir()
        child = None
        try:
            _write_limits(cgroup, request.limits)
            with ExecRequest(self._folder, request, str(cgroup / "cgroup.procs")) as exec_request:
                child = spawn.start(exec_request.argv, MINIMAL_ENV, request.log)
                main = main_of(child)
                await exec_request.wait_for_exec()
        except BaseException:
            if child is not None:
                with contextlib.suppress(ProcessLookupError):
                    os.kill(child.pid, signal.SIGKILL)  # not reaped yet, so the pid cannot have been reused
                await asyncio.shield(asyncio.to_thread(child.wait, 5.0))
            cgroupfs.remove(cgroup)
            raise
        return CgroupContainer(cgroup, main, child)

    async def find(self, name: str, main: ProcessId) -> Container | None:
        path = Path(name.removeprefix(PREFIX))
        if not name.startswith(PREFIX) or not (path / "cgroup.procs").exists():
            return None
        return CgroupContainer(path, main, None)

    async def names(self) -> list[str]:
        return sorted(f"{PREFIX}{path}" for path in self._parent.glob(f"infctl-*.{self._mark}"))


def _write_limits(cgroup: Path, limits: ResourceLimits) -> None:
    values = {"memory.max": limits.memory_bytes, "cpu.weight": limits.cpu_weight, "pids.max": limits.processes}
    for name, value in values.items():
        if value:
            (cgroup / name).write_text(str(value))
    if limits.memory_bytes:
        # an engine that lost one rank is useless, so let the kernel kill all of it
        (cgroup / "memory.oom.group").write_text("1")
