"""A container backed by a transient systemd service, which also retains the exit status.

It uses `systemd-run` and `systemctl` with deadlines; as root they need no bus daemon. Invariants: the unit does not
depend on the daemon's unit; it never restarts by itself; it stays loaded after its exit until `remove`; its
world-readable properties contain neither arguments nor environment.
"""

import asyncio
import contextlib
import re
import subprocess
from collections.abc import Mapping
from functools import cache
from pathlib import Path
from typing import Final, Literal

from infctl.domain.errors import StartFailed
from infctl_daemon.proc import cgroupfs, procfs
from infctl_daemon.proc.container import UNKNOWN, Container, ExitStatus, ResourceLimits, SpawnRequest
from infctl_daemon.proc.exec_request import ExecRequest
from infctl_daemon.proc.procfs import ProcessId

PREFIX: Final = "systemd:"
SLICE: Final = "infctl.slice"
DEADLINE = 10.0
OLDEST_VERSION = 239
_OOM_POLICY_SINCE = 243
_QUERIED_PROPERTIES = "LoadState,ActiveState,ExecMainPID,ExecMainCode,ExecMainStatus,Result,ControlGroup"
_PROPERTIES = (
    # not "exec", which reports an early exit as a failed start without an exit code; the gate confirms the exec
    "Type=simple",
    "RemainAfterExit=yes",
    # a manual stop behaves like ours: SIGTERM to the main process, then SIGKILL to all
    "KillMode=mixed",
    "SendSIGKILL=yes",
    "TimeoutStopSec=60",
    "Restart=no",
    "LimitMEMLOCK=infinity",
    "LimitNOFILE=1048576",
    "StandardInput=null",
)
_EXITED = "1"
_KILLED = "2"
_DUMPED = "3"


@cache
def version() -> int:
    """Return the installed systemd's version, or 0 if there is none."""
    with contextlib.suppress(OSError, subprocess.TimeoutExpired):
        output = subprocess.run(["systemctl", "--version"], capture_output=True, text=True, timeout=DEADLINE).stdout
        if match := re.match(r"systemd (\d+)", output):
            return int(match[1])
    return 0


def too_old() -> str:
    """Return why the installed systemd is not supported, or ""."""
    return (
        f"systemd {version()} is too old: infctl needs {OLDEST_VERSION} or later"
        if 0 < version() < OLDEST_VERSION
        else ""
    )


async def run_command(*argv: str, deadline: float = DEADLINE) -> tuple[int, str]:
    """Run a systemd command and return its exit code and output. Raises StartFailed on timeout."""
    process = await asyncio.create_subprocess_exec(
        *argv,
        stdin=asyncio.subprocess.DEVNULL,
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.STDOUT,
        env={"PATH": "/usr/sbin:/usr/bin:/sbin:/bin", "LC_ALL": "C.UTF-8"},
    )
    try:
        async with asyncio.timeout(deadline):
            out, _ = await process.communicate()
    except TimeoutError:
        raise StartFailed(
            f"{argv[0]} timed out after {deadline:.0f} s: systemd is not responding", reason="SystemdSilent"
        ) from None
    finally:
        if process.returncode is None:
            with contextlib.suppress(ProcessLookupError):
                process.kill()
            await process.wait()
    return process.returncode or 0, out.decode(errors="replace").strip()


async def show(unit: str) -> dict[str, str]:
    """Return the unit's properties."""
    _, out = await run_command("systemctl", "show", f"--property={_QUERIED_PROPERTIES}", "--", unit)
    return dict(line.split("=", 1) for line in out.splitlines() if "=" in line)


def status_of(properties: Mapping[str, str]) -> ExitStatus:
    """Return the exit status of a unit's main process; unknown while it runs."""
    code = properties.get("ExecMainCode")
    number = properties.get("ExecMainStatus", "")
    if not number.isdigit():
        return UNKNOWN
    if code == _EXITED:
        return ExitStatus(code=int(number))
    return ExitStatus(signal=int(number)) if code in (_KILLED, _DUMPED) else UNKNOWN


def cgroup_of(control_group: str) -> Path | None:
    """Find the unit's cgroup directory, preferring version 2."""
    if not control_group:
        return None
    for mount in cgroupfs.mounts():
        path = mount.path / control_group.lstrip("/")
        if (path / "cgroup.procs").exists():
            return path
    return None


class SystemdUnit:
    """One transient service. `cgroup` is None if its cgroup is already gone."""

    kind: Literal["systemd"] = "systemd"

    def __init__(self, unit: str, main: ProcessId, cgroup: Path | None) -> None:
        self._unit = unit
        self.main = main
        self._cgroup = cgroup
        self._was_oom_killed = False

    @property
    def name(self) -> str:
        return f"{PREFIX}{self._unit}"

    def pids(self) -> frozenset[int] | None:
        return cgroupfs.pids(self._cgroup) if self._cgroup else frozenset()

    def kill(self) -> bool:
        return self._cgroup is not None and cgroupfs.kill(self._cgroup)

    def oom_kills(self) -> int:
        counted = cgroupfs.oom_kills(self._cgroup) if self._cgroup else 0
        return max(counted, int(self._was_oom_killed))

    def status_now(self) -> ExitStatus:
        return UNKNOWN

    async def status(self) -> ExitStatus:
        for _ in range(20):
            properties = await show(self._unit)
            self._was_oom_killed |= properties.get("Result") == "oom-kill"
            if (status := status_of(properties)) != UNKNOWN or procfs.is_alive(self.main):
                break
            await asyncio.sleep(0.05)  # it has just exited, and systemd has not reaped it yet
        return status

    async def remove(self) -> bool:
        if self.pids():
            return False
        try:
            await run_command("systemctl", "stop", "--", self._unit)
            await run_command("systemctl", "reset-failed", "--", self._unit)  # fails if the unit is already unloaded
            return (await show(self._unit)).get("LoadState") == "not-found"
        except StartFailed:
            return False


class SystemdDriver:
    """Names units `infctl-<launch>.service`; `mark` distinguishes daemons on the same host."""

    kind: Literal["systemd"] = "systemd"

    def __init__(self, folder: Path, mark: str = "") -> None:
        self._folder = folder
        self._version = version()
        self._suffix = f".{mark}.service" if mark else ".service"

    def unit(self, launch: str) -> str:
        return f"infctl-{launch}{self._suffix}"

    def refuses(self, limits: ResourceLimits) -> str:
        available: frozenset[str] = frozenset().union(
            *(cgroupfs.controllers(mount.path) for mount in cgroupfs.mounts() if mount.unified)
        )
        missing = limits.controllers - available
        return f"systemd has no cgroup controller for {', '.join(sorted(missing))} here" if missing else ""

    def name_of(self, launch: str) -> str:
        return f"{PREFIX}{self.unit(launch)}"

    async def start(self, request: SpawnRequest) -> Container:
        if refusal := self.refuses(request.limits):
            raise StartFailed(refusal, reason="LimitsUnavailable")
        unit = self.unit(request.launch)
        request.log.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
        try:
            with ExecRequest(self._folder, request) as exec_request:
                code, output = await run_command(
                    "systemd-run", *self._arguments(unit, request), "--", *exec_request.argv
                )
                if code:
                    raise StartFailed(f"systemd-run: {output}")
                await exec_request.wait_for_exec()
            properties = await show(unit)
        except BaseException:
            await asyncio.shield(self._undo(unit))
            raise
        pid = int(properties.get("ExecMainPID") or 0)
        stat = procfs.stat(pid)
        # if it has already exited, start time 0 matches no process that reuses the pid
        main = stat.ident if stat else ProcessId(pid, 0)
        return SystemdUnit(unit, main, cgroup_of(properties.get("ControlGroup", "")))

    def _arguments(self, unit: str, request: SpawnRequest) -> list[str]:
        limits = request.limits
        properties = [
            *_PROPERTIES,
            *(["OOMPolicy=kill"] if self._version >= _OOM_POLICY_SINCE else []),
            f"TasksMax={limits.processes or 'infinity'}",
        ]
        if limits.memory_bytes:
            properties.append(f"MemoryMax={limits.memory_bytes}")
        if limits.cpu_weight:
            properties.append(f"CPUWeight={limits.cpu_weight}")
        return [
            "--quiet",
            "--no-ask-password",
            f"--unit={unit}",
            f"--slice={SLICE}",
            f"--description=infctl launch {request.launch}",
            *(f"--property={setting}" for setting in properties),
        ]

    async def _undo(self, unit: str) -> None:
        with contextlib.suppress(StartFailed):
            await run_command("systemctl", "kill", "--signal=KILL", "--", unit)
            await run_command("systemctl", "stop", "--", unit)
            await run_command("systemctl", "reset-failed", "--", unit)

    async def find(self, name: str, main: ProcessId) -> Container | None:
        unit = name.removeprefix(PREFIX)
        if not name.startswith(PREFIX):
            return None
        properties = await show(unit)
        if properties.get("LoadState") != "loaded":
            return None
        return SystemdUnit(unit, main, cgroup_of(properties.get("ControlGroup", "")))

    async def names(self) -> list[str]:
        _, out = await run_command(
            "systemctl", "list-units", "--all", "--plain", "--no-legend", f"infctl-*{self._suffix}"
        )
        # match launch names only, which excludes infctl's own services and other daemons' units
        launch_unit = re.compile(rf"infctl-.+-[a-z2-7]{{8}}{re.escape(self._suffix)}")
        units = (line.split()[0] for line in out.splitlines() if line.strip())
        return sorted(f"{PREFIX}{unit}" for unit in units if launch_unit.fullmatch(unit))
