"""Finds a local launch's ranks among its main process's descendants, by process title."""

import contextlib
from dataclasses import dataclass

import psutil

from infctl.domain.errors import NotFound

_RANK = "::scheduler"  # `sglang::scheduler_TP0`, `sim::scheduler_TP0`


@dataclass(frozen=True, slots=True)
class Tree:
    """All processes (main first) and the ranks in order. psutil checks start times, so signals are safe."""

    processes: tuple[psutil.Process, ...]
    ranks: tuple[tuple[psutil.Process, str], ...]


def tree(main_pid: int) -> Tree:
    """Raises NotFound when there is no rank."""
    processes: list[psutil.Process] = []
    ranks: list[tuple[psutil.Process, str]] = []
    with contextlib.suppress(psutil.Error):
        main = psutil.Process(main_pid)
        for process in [main, *main.children(recursive=True)]:
            with contextlib.suppress(psutil.Error):
                title = " ".join(process.cmdline())[:60]
                processes.append(process)
                if _RANK in title.split(" ")[0]:
                    ranks.append((process, title.split()[0]))
    if not ranks:
        raise NotFound(f"no rank found below process {main_pid}", hint="the group may just have been restarted")
    ranks.sort(key=lambda pair: pair[1])
    return Tree(tuple(processes), tuple(ranks))
