"""Kills a launch's processes, including any forked meanwhile, and removes its files from /dev/shm.

Only processes in the container, recorded by pid and start time, or descended from those are signalled, each once. A
process that cannot die (state D) is reported with its kernel stack, and keeps its launch ending and its GPU taken.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import re
import signal
from collections.abc import Callable, Iterable
from pathlib import Path

from infctl.adapters.pidfd import pidfd_open, pidfd_send_signal
from infctl_daemon.proc import procfs, stuck
from infctl_daemon.proc.container import Container
from infctl_daemon.proc.procfs import ProcessId
from infctl_daemon.proc.tree import ProcessTree

SHM = Path("/dev/shm")
STUCK_AFTER = 5.0  # freeing an engine's memory takes seconds; any longer after SIGKILL is a hang
# "sem.mp-" are multiprocessing semaphores, which only a clean exit removes
_MAPPED = ("sglang_loads", "sgl_shm_", "sem.mp-")
_WITH_PID = re.compile(r"(?:sgl_shm_.*?|multi_tokenizer_args|sglang_loads(?:_.*?)?)_(\d+)(?:_.*)?")


async def kill_tree(tree: ProcessTree, deadline: float) -> bool:
    """Kill and rescan until no process is alive. Return False after `deadline` seconds."""
    tree.kill()
    loop = asyncio.get_running_loop()
    until = loop.time() + deadline
    while True:
        await tree.wait_empty(min(0.5, max(0.0, until - loop.time())))
        await tree.scan()
        if not tree.living:
            return True
        tree.kill()  # only those not yet signalled
        if loop.time() >= until:
            return False


async def kill_until_gone(tree: ProcessTree, on_stuck: Callable[[str], None], every: float = STUCK_AFTER) -> None:
    """Kill until no process is alive. Call `on_stuck` whenever the evidence about survivors changes."""
    said = ""
    while not await kill_tree(tree, every):
        left = [stuck.examine(w.ident, w.title) for w in tree.living]
        text = stuck.text(s for s in left if s is not None)
        if text and text != said:
            said = text
            on_stuck(text)


def kill_recorded(
    main: ProcessId,
    recorded: frozenset[ProcessId],
    killed: frozenset[ProcessId] = frozenset(),
    container: Container | None = None,
) -> list[ProcessId]:
    """SIGKILL a recorded launch, its container and descendants, except those in `killed`. Return what was alive."""
    own = os.getpid()
    listed = container.pids() if container else None
    swept = container is not None and not killed and bool(listed) and container.kill()
    living = [
        s.ident
        for s in procfs.members(procfs.snapshot(), main, recorded | _idents(listed or ()))
        if s.state not in ("Z", "X") and s.ident.pid != own
    ]
    for ident in living:
        if ident in killed or (swept and listed and ident.pid in listed):
            continue
        with contextlib.suppress(ProcessLookupError, PermissionError):
            fd = pidfd_open(ident.pid)
            try:
                # check after opening, when the pidfd can no longer refer to another process
                if procfs.is_alive(ident):
                    pidfd_send_signal(fd, signal.SIGKILL)
            finally:
                os.close(fd)
    return living


def _idents(pids: Iterable[int]) -> frozenset[ProcessId]:
    return frozenset(s.ident for s in map(procfs.stat, pids) if s is not None)


async def end_recorded(
    main: ProcessId,
    recorded: frozenset[ProcessId],
    container: Container | None,
    on_stuck: Callable[[str], None],
    every: float = STUCK_AFTER,
) -> frozenset[int]:
    """Kill a previous run's launch until no process is alive, and return all of its pids."""
    loop = asyncio.get_running_loop()
    began = loop.time()
    said = ""
    known = recorded
    killed = frozenset[ProcessId]()
    while left := await asyncio.to_thread(kill_recorded, main, known, killed, container):
        killed |= frozenset(left)
        known |= killed
        await asyncio.sleep(0.05)
        if loop.time() - began > every:
            began = loop.time()
            text = stuck.text(s for s in map(stuck.examine, left) if s is not None)
            if text and text != said:
                said = text
                on_stuck(text)
    return frozenset(i.pid for i in known)


def left_in_shm(mapped: Iterable[str], pids: frozenset[int], started: float) -> list[str]:
    """Return the names in /dev/shm that belonged to the dead launch.

    A name must match an engine's pattern, and must either have been mapped by the launch or contain one of its pids and
    be newer than `started` (Unix time).
    """
    try:
        present = os.listdir(SHM)
    except OSError:
        return []
    seen = set(mapped)
    ours = []
    for name in present:
        if name in seen and name.startswith(_MAPPED):
            ours.append(name)
            continue
        match = _WITH_PID.fullmatch(name)
        if match is None or int(match[1]) not in pids:
            continue
        with contextlib.suppress(OSError):
            if (SHM / name).stat().st_mtime >= started - 1.0:
                ours.append(name)
    return ours


def remove_from_shm(names: Iterable[str]) -> list[str]:
    """Unlink the names and return those that existed."""
    removed = []
    for name in names:
        with contextlib.suppress(OSError):
            os.unlink(SHM / name)
            removed.append(name)
    return removed
