"""Reads how much memory this process can still get without an OOM kill, on its host and in its container."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from pathlib import Path

# By cgroup version: the hierarchy's folder, the files of the limit and the usage, and the page cache that is unused.
_VERSION_2 = "", "memory.max", "memory.current", "inactive_file"
_VERSION_1 = "memory", "memory.limit_in_bytes", "memory.usage_in_bytes", "total_inactive_file"


def available_bytes(root: Path = Path("/")) -> int:
    """Raises OSError."""
    on_host = _read_numbers(root / "proc/meminfo")["MemAvailable:"] * 1024
    return min([on_host, *_list_cgroup_headroom(root)])


def _read_numbers(file: Path) -> dict[str, int]:
    return {name: int(number) for name, number, *_ in map(str.split, file.read_text().splitlines())}


def _list_cgroup_headroom(root: Path) -> Iterator[int]:
    """Any ancestor may have a limit. A container may see only the last part of its path, as the hierarchy's root."""
    for line in (root / "proc/self/cgroup").read_text().splitlines():
        _, controllers, path = line.split(":", 2)
        if controllers and "memory" not in controllers.split(","):
            continue
        hierarchy, limit_file, usage_file, droppable = _VERSION_1 if controllers else _VERSION_2
        own = Path(path.lstrip("/"))
        for cgroup in (own, *own.parents):
            folder = root / "sys/fs/cgroup" / hierarchy / cgroup
            with contextlib.suppress(OSError, ValueError, KeyError):  # it has no limit
                limit = int((folder / limit_file).read_text())
                used = int((folder / usage_file).read_text()) - _read_numbers(folder / "memory.stat")[droppable]
                yield limit - used
