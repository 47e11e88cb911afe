"""Selects the best container driver that works on this host: systemd, cgroup or session.

A driver is tested with a small launch, which must be listed, killed and removed. The reasons for skipping better
drivers are kept for the log.
"""

import asyncio
import contextlib
import os
import secrets
import shutil
import signal
import zlib
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from infctl.config.node_defaults import NodeDefaults
from infctl.domain.errors import ConfigError, InfctlError, StartFailed
from infctl.domain.ids import launch_id
from infctl_daemon.proc import cgroupfs, exec_request, kill
from infctl_daemon.proc.cgroup import MINIMAL_ENV, CgroupDriver
from infctl_daemon.proc.container import UNKNOWN, Container, ContainerDriver, ExitStatus, Kind, SpawnRequest
from infctl_daemon.proc.engine_user import EngineUser
from infctl_daemon.proc.procfs import ProcessId
from infctl_daemon.proc.session import SessionDriver
from infctl_daemon.proc.systemd_unit import SystemdDriver, too_old

DEFAULT_STATE = Path(NodeDefaults.state_dir)
SELF_TEST_TIMEOUT = 30.0
KINDS: tuple[Kind, ...] = ("systemd", "cgroup", "session")


@dataclass(frozen=True, slots=True)
class DriverChoice:
    """`driver` starts launches, as `user` if there is one; `refused` says why each better kind was skipped."""

    driver: ContainerDriver
    refused: Mapping[Kind, str]
    user: EngineUser | None = None

    @property
    def text(self) -> str:
        """One line for the log and the status."""
        reasons = "; ".join(f"no {kind}: {why}" for kind, why in self.refused.items())
        return f"{self.driver.kind} ({reasons})" if reasons else self.driver.kind


def find_systemd_problem() -> str:
    """Return why systemd cannot be used, or ""."""
    if not Path("/run/systemd/system").is_dir():
        return "PID 1 is not systemd"
    if os.geteuid() != 0:
        return "only root may start units"
    missing = [name for name in ("systemd-run", "systemctl") if shutil.which(name) is None]
    return f"{', '.join(missing)} not installed" if missing else too_old()


def cgroup_parent() -> Path | str:
    """Return the daemon's own cgroup, as the parent for launches, or the reason it cannot be used."""
    mount = next((mount for mount in cgroupfs.mounts() if mount.unified), None)
    if mount is None:
        return "no cgroup version 2 hierarchy is mounted"
    if not mount.writable:
        return f"{mount.path} is mounted read-only"
    own_cgroup = mount.path / cgroupfs.own_path(Path("/proc/self/cgroup").read_text()).lstrip("/")
    if not os.access(own_cgroup, os.W_OK):
        return f"{own_cgroup} is not writable"
    return own_cgroup


async def self_test(driver: ContainerDriver, folder: Path) -> None:
    """Test the driver with one launch from start to removal. Raises InfctlError or OSError."""
    launch = launch_id("proof", secrets.token_bytes(5))
    log = folder / f"{launch}.log"
    request = SpawnRequest(launch, ["/bin/sleep", "60"], dict(MINIMAL_ENV), log, Path("/"))
    container: Container | None = None
    try:
        container = await driver.start(request)
        if container.main.pid not in (container.pids() or ()):
            raise StartFailed("a started process is not listed")
        if await driver.find(container.name, container.main) is None:
            raise StartFailed("a started container is not found by its name")
        if not container.kill():
            if container.kind == "cgroup":
                raise StartFailed("the kernel has no cgroup.kill (Linux 5.14)")
            kill.kill_recorded(container.main, frozenset({container.main}))
        status = await _wait_until_empty(container)
        if status.signal != signal.SIGKILL:
            raise StartFailed(f"a killed process has exit status {status.text or 'unknown'}")
        if not await container.remove():
            raise StartFailed("an empty container cannot be removed")
        container = None
    finally:
        if container is not None:
            kill.kill_recorded(container.main, frozenset({container.main}), container=container)
            with contextlib.suppress(InfctlError, OSError):
                await _wait_until_empty(container)
                await container.remove()
        log.unlink(missing_ok=True)


async def _wait_until_empty(container: Container) -> ExitStatus:
    """Wait up to five seconds for the container to empty, and return the main process's status."""
    status = UNKNOWN
    for _ in range(250):
        status = await container.status()
        if status.text and not container.pids():
            break
        await asyncio.sleep(0.02)
    return status


def mark_of(state_dir: Path) -> str:
    """Return a tag that distinguishes the containers of daemons on the same host."""
    return f"{zlib.crc32(os.fsencode(state_dir)):08x}"


def _create_driver(kind: Kind, state_dir: Path, folder: Path) -> ContainerDriver | str:
    mark = mark_of(state_dir)
    if kind == "systemd":
        return find_systemd_problem() or SystemdDriver(folder, "" if state_dir == DEFAULT_STATE else mark)
    if kind == "cgroup":
        parent = cgroup_parent()
        return parent if isinstance(parent, str) else CgroupDriver(parent, mark, folder)
    return SessionDriver()


async def choose(state_dir: Path, run_dir: Path, kinds: Sequence[Kind] = KINDS) -> DriverChoice:
    """Return the first of `kinds` that works. `state_dir` identifies the daemon. Raises ConfigError."""
    folder = run_dir / exec_request.FOLDER
    refused: dict[Kind, str] = {}
    for kind in kinds:
        driver = _create_driver(kind, state_dir, folder)
        if isinstance(driver, str):
            refused[kind] = driver
            continue
        if kind == "session":
            return DriverChoice(driver, refused)
        try:
            async with asyncio.timeout(SELF_TEST_TIMEOUT):
                await self_test(driver, folder)
        except TimeoutError:
            refused[kind] = f"self-test timed out after {SELF_TEST_TIMEOUT:.0f} s"
        except (InfctlError, OSError) as error:
            refused[kind] = f"self-test failed: {error}"
        else:
            return DriverChoice(driver, refused)
    reasons = "\n".join(f"{kind}: {why}" for kind, why in refused.items())
    raise ConfigError(f"no allowed process container works on this host\n{reasons}", reason="NoContainer")


async def find(name: str, main: ProcessId, state_dir: Path, run_dir: Path) -> Container | None:
    """Find a container recorded by a previous run, whichever driver is selected now.

    Raises StartFailed if systemd does not respond, because the container may still exist.
    """
    kind = name.partition(":")[0]
    for known_kind in KINDS:
        if kind == known_kind:
            driver = _create_driver(known_kind, state_dir, run_dir / exec_request.FOLDER)
            return None if isinstance(driver, str) else await driver.find(name, main)
    return None


async def sweep(driver: ContainerDriver, keep: Collection[str]) -> list[str]:
    """Remove this daemon's empty containers that are not in `keep`, and return their names."""
    removed = []
    with contextlib.suppress(InfctlError, OSError):
        for name in await driver.names():
            container = None if name in keep else await driver.find(name, ProcessId(-1, 0))
            if container is not None and not container.pids() and await container.remove():
                removed.append(name)
    return removed
