"""Reads the OOM kill count of a process's cgroup (v1 or v2), for launches without a cgroup of their own.

The count includes other processes in the cgroup, so it is taken relative to the launch's start and trusted only
together with signal 9. Read errors count as no evidence.
"""

from dataclasses import dataclass
from pathlib import Path

_CGROUPS = Path("/sys/fs/cgroup")
_PROC = Path("/proc")


@dataclass(frozen=True, slots=True)
class OomKills:
    """One cgroup's OOM kills since the count `before`."""

    file: Path
    before: int

    @staticmethod
    def of(pid: int, proc: Path = _PROC, cgroups: Path = _CGROUPS) -> OomKills | None:
        """Start counting in the cgroup of `pid`. Return None if it has no counter."""
        try:
            lines = (proc / str(pid) / "cgroup").read_text().splitlines()
        except OSError:
            return None
        for line in lines:
            _, controllers, path = (*line.split(":", 2), "", "")[:3]
            relative = path.lstrip("/")
            if controllers == "":
                candidates = [cgroups / relative / "memory.events", cgroups / "unified" / relative / "memory.events"]
            elif "memory" in controllers.split(","):
                candidates = [cgroups / "memory" / relative / "memory.oom_control"]
            else:
                continue
            for file in candidates:
                if (count := _read_count(file)) is not None:
                    return OomKills(file, count)
        return None

    @property
    def since(self) -> int:
        count = _read_count(self.file)
        return max(0, count - self.before) if count is not None else 0


def _read_count(file: Path) -> int | None:
    try:
        for line in file.read_text().splitlines():
            name, _, value = line.partition(" ")
            if name == "oom_kill":
                return int(value)
    except OSError, ValueError:
        return None
    return None
