"""Reads and writes cgroup files. A missing file reads as empty.

Version 2 provides `cgroup.kill` (Linux 5.14) and `memory.events`; of version 1, only the process list is used.
"""

import contextlib
import errno
import os
from dataclasses import dataclass
from pathlib import Path


@dataclass(frozen=True, slots=True)
class Mount:
    """A mounted cgroup hierarchy. `unified` means version 2."""

    path: Path
    unified: bool
    writable: bool


def mounts(table: Path = Path("/proc/self/mountinfo")) -> list[Mount]:
    """List hierarchies mounted at their root: version 2 first, then systemd's version 1 hierarchy."""
    try:
        lines = table.read_text(errors="replace").splitlines()
    except OSError:
        return []
    hierarchies = []
    for line in lines:
        left, _, right = line.partition(" - ")
        mount_fields = left.split()
        fs_fields = right.split()
        if len(mount_fields) < 6 or len(fs_fields) < 3 or mount_fields[3] != "/":
            continue
        unified = fs_fields[0] == "cgroup2"
        if unified or (fs_fields[0] == "cgroup" and "name=systemd" in fs_fields[2].split(",")):
            path = mount_fields[4].replace("\\040", " ")
            hierarchies.append(Mount(Path(path), unified, "ro" not in mount_fields[5].split(",")))
    return sorted(hierarchies, key=lambda mount: not mount.unified)


def own_path(text: str) -> str:
    """Return the version 2 path from the text of /proc/<pid>/cgroup, or ""."""
    return next((line[3:] for line in text.splitlines() if line.startswith("0::")), "")


def pids(cgroup: Path) -> frozenset[int]:
    """Return the cgroup's processes, without those of other pid namespaces, which show as 0."""
    try:
        with open(f"{cgroup}/cgroup.procs", "rb", buffering=0) as members:
            return frozenset(map(int, members.read().split())) - {0}
    except OSError, ValueError:
        return frozenset()


def kill(cgroup: Path) -> bool:
    """SIGKILL the cgroup and its descendants atomically. Return False if the kernel cannot."""
    try:
        (cgroup / "cgroup.kill").write_text("1")
    except OSError:
        return False
    return True


def oom_kills(cgroup: Path) -> int:
    """Return the cgroup's OOM kill count."""
    try:
        events = dict(line.split() for line in (cgroup / "memory.events").read_text().splitlines())
        return int(events.get("oom_kill", 0))
    except OSError, ValueError:
        return 0


def controllers(cgroup: Path) -> frozenset[str]:
    """Return the cgroup's available controllers."""
    try:
        return frozenset((cgroup / "cgroup.controllers").read_text().split())
    except OSError:
        return frozenset()


def delegate(cgroup: Path, wanted: frozenset[str]) -> frozenset[str]:
    """Enable the `wanted` controllers for child cgroups, and return those now enabled."""
    for name in sorted(wanted & controllers(cgroup)):
        with contextlib.suppress(OSError):
            (cgroup / "cgroup.subtree_control").write_text(f"+{name}")
    try:
        return frozenset((cgroup / "cgroup.subtree_control").read_text().split())
    except OSError:
        return frozenset()


def remove(cgroup: Path) -> bool:
    """Remove an empty cgroup. Return True if it no longer exists."""
    try:
        os.rmdir(cgroup)
    except OSError as error:
        return error.errno == errno.ENOENT
    return True
