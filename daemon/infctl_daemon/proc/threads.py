"""Detects a process's death before its memory is freed, without polling.

A process's pidfd becomes readable only after its memory is freed, which takes 0.3 s or more for a rank. Only the last
thread does that work, so at least one of two watched threads exits within milliseconds. This needs thread pidfds (Linux
6.9) and at least three threads.
"""

import asyncio
import os
from collections.abc import Callable

from infctl.adapters.pidfd import pidfd_open

_PIDFD_THREAD = os.O_EXCL  # include/uapi/linux/pidfd.h
WATCHED_THREADS = 2


def has_thread_pidfds() -> bool:
    """Check whether the kernel has thread pidfds."""
    try:
        os.close(pidfd_open(os.getpid(), _PIDFD_THREAD))
    except OSError:
        return False
    return True


class ThreadWatch:
    """Watches two threads of a process, and calls `on_exit` when one exits. The process may still be alive."""

    def __init__(self, pid: int, on_exit: Callable[[], None]) -> None:
        self._pid = pid
        self._on_exit = on_exit
        self._fds: dict[int, int] = {}  # thread: descriptor

    @property
    def is_complete(self) -> bool:
        """Whether enough threads are watched."""
        return len(self._fds) >= WATCHED_THREADS

    def refresh(self) -> None:
        """Replace exited threads with the oldest ones, which tend to live longest."""
        if self.is_complete:
            return
        try:
            threads = sorted(int(name) for name in os.listdir(f"/proc/{self._pid}/task"))
        except OSError:
            return
        for thread in threads:
            if self.is_complete:
                return
            if thread != self._pid and thread not in self._fds:
                self._add(thread)

    def _add(self, thread: int) -> None:
        try:
            fd = pidfd_open(thread, _PIDFD_THREAD)
        except OSError:
            return
        if not os.path.exists(f"/proc/{self._pid}/task/{thread}"):
            os.close(fd)  # the id has been reused
            return
        self._fds[thread] = fd
        asyncio.get_running_loop().add_reader(fd, self._on_thread_exit, thread)

    def _on_thread_exit(self, thread: int) -> None:
        self._drop(thread)
        self._on_exit()

    def _drop(self, thread: int) -> None:
        fd = self._fds.pop(thread)
        asyncio.get_running_loop().remove_reader(fd)
        os.close(fd)

    def close(self) -> None:
        for thread in list(self._fds):
            self._drop(thread)
