"""Reads and writes cgroup files. A missing file reads as empty.

Version 2 provides `cgroup.kill` (Linux 5.14) and `memory.events`; of version 1, only the process list is used.
"""

from __future__ import annotations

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
    found = []
    for line in lines:
        left, _, right = line.partition(" - ")
        before = left.split()
        after = right.split()
        if len(before) < 6 or len(after) < 3 or before[3] != "/":
            continue
        unified = after[0] == "cgroup2"
        if unified or (after[0] == "cgroup" and "name=systemd" in after[2].split(",")):
            path = before[4].replace("\\040", " ")
            found.append(Mount(Path(path), unified, "ro" not in before[5].split(",")))
    return sorted(found, key=lambda m: not m.unified)


def own_path(text: str) -> str:
    """Return the version 2 path from the text of /proc/<pid>/cgroup, or ""."""
    return next((line[3:] for line in text.splitlines() if line.startswith("0::")), "")


def pids(group: Path) -> frozenset[int]:
    """Return the cgroup's processes, without those of other pid namespaces, which show as 0."""
    try:
        with open(f"{group}/cgroup.procs", "rb", buffering=0) as members:
            return frozenset(map(int, members.read().split())) - {0}
    except (OSError, ValueError):
        return frozenset()


def kill(group: Path) -> bool:
    """SIGKILL the cgroup and its descendants atomically. Return False if the kernel cannot."""
    try:
        (group / "cgroup.kill").write_text("1")
    except OSError:
        return False
    return True


def oom_kills(group: Path) -> int:
    """Return the cgroup's OOM kill count."""
    try:
        events = dict(line.split() for line in (group / "memory.events").read_text().splitlines())
        return int(events.get("oom_kill", 0))
    except (OSError, ValueError):
        return 0


def controllers(group: Path) -> frozenset[str]:
    """Return the cgroup's available controllers."""
    try:
        return frozenset((group / "cgroup.controllers").read_text().split())
    except OSError:
        return frozenset()


def delegate(group: Path, wanted: frozenset[str]) -> frozenset[str]:
    """Enable the `wanted` controllers for child cgroups, and return those now enabled."""
    for name in sorted(wanted & controllers(group)):
        with contextlib.suppress(OSError):
            (group / "cgroup.subtree_control").write_text(f"+{name}")
    try:
        return frozenset((group / "cgroup.subtree_control").read_text().split())
    except OSError:
        return frozenset()


def remove(group: Path) -> bool:
    """Remove an empty cgroup. Return True if it no longer exists."""
    try:
        os.rmdir(group)
    except OSError as error:
        return error.errno == errno.ENOENT
    return True
