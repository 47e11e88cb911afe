"""Kills a launch's processes, including any forked meanwhile, and removes its files from /dev/shm.

Only processes in the container, recorded by pid and start time, or descended from those are signalled, each once. A
process that cannot die (state D) is reported with its kernel stack, and the caller decides whether to wait for it.
"""

import asyncio
import contextlib
import os
import re
import signal
from collections.abc import Callable, Iterable, Sequence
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

OnStuck = Callable[[Sequence[stuck.StuckProcess]], bool | None]  # it returns True to end the wait for them


async def kill_tree(tree: ProcessTree, deadline: float) -> bool:
    """Kill and rescan until no process is alive. Return False after `deadline` seconds."""
    tree.kill()
    loop = asyncio.get_running_loop()
    give_up_at = loop.time() + deadline
    while True:
        await tree.wait_empty(min(0.5, max(0.0, give_up_at - loop.time())))
        await tree.scan()
        if not tree.living:
            return True
        tree.kill()  # only those not yet signalled
        if loop.time() >= give_up_at:
            return False


async def kill_until_gone(tree: ProcessTree, on_stuck: OnStuck, every: float = STUCK_AFTER) -> None:
    """Kill until no process is alive, or until `on_stuck` gives up. It gets the survivors `every` so many seconds."""
    while not await kill_tree(tree, every):
        examined = (stuck.examine(process.ident, process.title) for process in tree.living)
        if (survivors := list(filter(None, examined))) and on_stuck(survivors):
            tree.forget_survivors()
            return


def kill_recorded(
    main: ProcessId,
    recorded: frozenset[ProcessId],
    killed: frozenset[ProcessId] = frozenset(),
    container: Container | None = None,
) -> list[ProcessId]:
    """SIGKILL a recorded launch, its container and descendants, except those in `killed`. Return what was alive."""
    own_pid = os.getpid()
    container_pids = container.pids() if container else None
    is_container_killed = container is not None and not killed and bool(container_pids) and container.kill()
    living = [
        stat.ident
        for stat in procfs.members(procfs.snapshot(), main, recorded | _identify(container_pids or ()))
        if not stat.has_exited and stat.ident.pid != own_pid
    ]
    for ident in living:
        if ident in killed or (is_container_killed and container_pids and ident.pid in container_pids):
            continue
        with contextlib.suppress(ProcessLookupError, PermissionError):
            fd = pidfd_open(ident.pid)
            try:
                # check after opening, when the pidfd can no longer refer to another process
                if ident in _identify([ident.pid]):
                    pidfd_send_signal(fd, signal.SIGKILL)
            finally:
                os.close(fd)
    return living


def _identify(pids: Iterable[int]) -> frozenset[ProcessId]:
    return frozenset(stat.ident for stat in map(procfs.stat, pids) if stat is not None)


async def end_recorded(
    main: ProcessId,
    recorded: frozenset[ProcessId],
    container: Container | None,
    on_stuck: OnStuck,
    every: float = STUCK_AFTER,
) -> frozenset[int]:
    """Do the same as `kill_until_gone` for a previous run's launch, and return all of its pids."""
    loop = asyncio.get_running_loop()
    examined_at = loop.time()
    known = recorded
    killed = frozenset[ProcessId]()
    while survivors := await asyncio.to_thread(kill_recorded, main, known, killed, container):
        killed |= frozenset(survivors)
        known |= killed
        await asyncio.sleep(0.05)
        if loop.time() - examined_at > every:
            examined_at = loop.time()
            if (examined := list(filter(None, map(stuck.examine, survivors)))) and on_stuck(examined):
                break
    return frozenset(ident.pid for ident in known)


def left_in_shm(mapped: Iterable[str], pids: frozenset[int], started: float) -> list[str]:
    """Return the names in /dev/shm that belonged to the dead launch.

    A name must match an engine's pattern, and must either have been mapped by the launch or contain one of its pids and
    be newer than `started` (Unix time).
    """
    try:
        present = os.listdir(SHM)
    except OSError:
        return []
    mapped_names = set(mapped)
    leftovers = []
    for name in present:
        if name in mapped_names and name.startswith(_MAPPED):
            leftovers.append(name)
            continue
        match = _WITH_PID.fullmatch(name)
        if match is None or int(match[1]) not in pids:
            continue
        with contextlib.suppress(OSError):
            if (SHM / name).stat().st_mtime >= started - 1.0:
                leftovers.append(name)
    return leftovers


def remove_from_shm(names: Iterable[str]) -> list[str]:
    """Unlink the names and return those that existed."""
    removed = []
    for name in names:
        with contextlib.suppress(OSError):
            os.unlink(SHM / name)
            removed.append(name)
    return removed
