"""Checks what any launch needs of its host, for the node daemon and for `infctl node doctor`. All of them may block."""

import contextlib
import errno
import os
import resource
import tempfile
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

import psutil

from infctl.adapters.hub_cache import find_config
from infctl.config.node_defaults import SGLANG_PYTHON
from infctl.domain.errors import StartFailed
from infctl_daemon.proc import cgroupfs, ports

MIB = 2**20
MIN_FREE_BYTES = 1024 * MIB  # for engines' logs and compiled kernels
MIN_TMPFS_BYTES = 16 * MIB  # well below the 64 MiB that containers get, so that only a full one is reported
MIN_FREE_INODES = 100  # a launch creates tens of files
MIN_MEMORY_BYTES = 512 * MIB  # less than an engine needs before it has read any weights
MIN_OPEN_FILES = 4096  # an engine has a socket for each running or queued request
NEARLY_ALL = 0.9  # of a limit: early enough that the daemon can still report it
TASKS_HINT = "raise TasksMax= in the unit, or the container's pid limit"
FILES_HINT = "raise LimitNOFILE= in the unit"


@dataclass(frozen=True, slots=True)
class HostProblem:
    reason: str
    message: str
    hint: str


def find_existing(folder: Path) -> Path:
    """Return the folder, or the one in which it would be created."""
    return next((path for path in (folder, *folder.parents) if path.exists()), folder)


def check_space(folder: Path, min_bytes: int) -> HostProblem | None:
    """Raises OSError. Some file systems report no totals, and so have no limit that could be checked."""
    folder = find_existing(folder)
    disk = os.statvfs(folder)
    if disk.f_blocks and disk.f_bavail * disk.f_frsize < min_bytes:
        return HostProblem("LowSpace", f"{folder} has less than {min_bytes // MIB} MiB free", "free space")
    if disk.f_files and disk.f_favail < MIN_FREE_INODES:
        return HostProblem("LowInodes", f"{folder} has fewer than {MIN_FREE_INODES} free inodes", "free inodes")
    return None


def check_folder(folder: Path, min_bytes: int) -> HostProblem | None:
    """Write a byte, since free space says nothing about quotas, permissions or a read-only mount."""
    try:
        folder = find_existing(folder)
        with tempfile.TemporaryFile(dir=folder, buffering=0) as file:
            file.write(b"\0")
    except OSError as error:
        hint = "check its free space, quota, permissions and mount options"
        return HostProblem("NotWritable", f"{folder} cannot be written: {error.strerror}", hint)
    return check_space(folder, min_bytes)


def check_memory() -> HostProblem | None:
    if psutil.virtual_memory().available >= MIN_MEMORY_BYTES:
        return None
    message = f"less than {MIN_MEMORY_BYTES // MIB} MiB of memory is available"
    return HostProblem("LowMemory", message, "stop other work on the host, or place fewer groups there")


def check_open_files() -> HostProblem | None:
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if hard != resource.RLIM_INFINITY and hard < MIN_OPEN_FILES:
        return HostProblem("FileLimit", f"the limit of open files is only {hard}", FILES_HINT)
    try:
        is_full = soft != resource.RLIM_INFINITY and len(os.listdir("/proc/self/fd")) >= NEARLY_ALL * soft
    except OSError as error:
        is_full = error.errno == errno.EMFILE
    return (
        HostProblem("FileLimit", f"the daemon is near its limit of {soft} open files", FILES_HINT) if is_full else None
    )


def check_processes(root: Path = Path("/sys/fs/cgroup")) -> HostProblem | None:
    """Check the pid limits of this process's cgroup and of those above it. Raises OSError."""
    own = Path(cgroupfs.own_path(Path("/proc/self/cgroup").read_text()).lstrip("/"))
    for cgroup in (root / path for path in (own, *own.parents)):
        with contextlib.suppress(OSError, ValueError):  # no such file, or "max"
            limit = int((cgroup / "pids.max").read_text())
            if int((cgroup / "pids.current").read_text()) >= NEARLY_ALL * limit:
                return HostProblem("PidLimit", f"{cgroup} is near its limit of {limit} tasks", TASKS_HINT)
    return None


def check_address(address: str) -> HostProblem | None:
    if ports.is_local_address(address):
        return None
    return HostProblem("CannotListen", f"no port can be opened at {address}", "check address in node.yaml")


def check_model(folder: Path) -> HostProblem | None:
    try:
        find_config(folder).stat()
    except OSError as error:
        message = f"the model at {folder} cannot be read: config.json: {error.strerror}"
        return HostProblem("ModelMissing", message, "mount or copy the model, or correct spec.modelPath")
    return None


def check_interpreter(python: str) -> HostProblem | None:
    if os.access(python, os.X_OK):
        return None
    message = f"interpreter {python} does not exist or cannot be run"
    hint = "install it, or correct spec.python"
    if python == SGLANG_PYTHON:
        hint = "on this host, repeat infctl cluster init or join with --install-sglang; or deploy with --python"
    return HostProblem("InterpreterMissing", message, hint)


def check_runtime(find_program: Callable[[], str]) -> HostProblem | None:
    try:
        find_program()
    except StartFailed as error:
        return HostProblem("RuntimeMissing", error.message, "install it, or correct images.runtime in node.yaml")
    return None
