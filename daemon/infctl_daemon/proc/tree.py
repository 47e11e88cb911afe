"""Watches all processes of one launch and reports an exit within milliseconds.

A pidfd becomes readable only after the process's memory is freed, which is slow for gigabytes. So two threads of each
serving process are watched too (`threads.py`); where that is impossible, large processes are polled.

Invariants: each process is watched once, through a pidfd checked against its start time, so a reused pid is never
watched or killed; no process gets SIGKILL twice. Scans for new processes, in the container or else in all of /proc, are
frequent while the engine loads and slow afterwards.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
from collections.abc import Callable
from dataclasses import dataclass, field

from infctl.adapters.pidfd import pidfd_open, pidfd_send_signal
from infctl_daemon.proc import procfs
from infctl_daemon.proc.container import Container
from infctl_daemon.proc.procfs import ProcessId, Stat
from infctl_daemon.proc.threads import WATCHED, ThreadWatch, supported
from infctl_daemon.runtime.ticker import next_tick

EXIT_POLL = 0.02
POLL_COST, POLL_SHARE = 10e-6, 0.005  # seconds to poll one process; share of a core for all polling
LARGE_RSS = 256 * 2**20  # resident bytes above which a process is polled
CONFIRM_POLL, CONFIRM_TRIES = 0.002, 50  # polls for the process's exit after one of its threads exits
THREADS = supported()
FAST_SCAN = 0.25
SLOW_SCAN = 5.0
SHARED = 0.1  # seconds for which launches share one snapshot of /proc
CONTAINER_POLL = 1.0  # seconds between checks of a container for new processes
DEEP = 60  # every this many slow scans, read the memory maps
NEW_NAMES = 2  # scans that read the maps after a new name appears in /dev/shm; it exists before it is mapped


@dataclass(slots=True)
class WatchedProcess:
    """One process of the launch. `title` is the last one read while it lived."""

    ident: ProcessId
    fd: int
    stat_fd: int = -1
    title: str = ""
    parent: str = ""  # the parent's title
    alive: bool = True
    told: bool = False
    killed: bool = False  # SIGKILL was sent
    status: int | None = None  # exit code or minus the signal, once known
    threads: ThreadWatch | None = None

    def read_status(self) -> None:
        """Fill in `status`. /proc has it until the process is reaped and the pidfd afterwards, so the order matters."""
        if self.status is None:
            self.status = procfs.exit_status(self.stat_fd)
        if self.status is None and self.fd >= 0:
            self.status = procfs.pidfd_exit_status(self.fd)


@dataclass(frozen=True, slots=True)
class ProcScan:
    """The result of one /proc scan, made in a thread."""

    stats: list[Stat]
    titles: dict[ProcessId, str]
    parents: dict[ProcessId, str]
    shm: set[str]


def read_tree(
    main: ProcessId, known: frozenset[ProcessId], deep: bool, listed: frozenset[int] | None = None, age: float = 0.0
) -> ProcScan:
    """Read the launch's processes and titles and, with `deep`, their shared memory.

    `listed` are the container's pids. If it is None, search a snapshot of /proc up to `age` seconds old.
    """
    if listed is None:
        found = procfs.members(procfs.recent_snapshot(age) if age else procfs.snapshot(), main, known)
    else:
        stats = (procfs.stat(pid) for pid in listed | {ident.pid for ident in known})
        # skip known pids that have been reused
        found = [s for s in stats if s and (s.ident.pid in listed or s.ident in known)]
    shm: set[str] = set()
    for s in found if deep else ():
        shm |= procfs.shared_memory(s.ident.pid)
    titles = {s.ident: procfs.title(s.ident.pid) for s in found}
    by_pid = {ident.pid: title for ident, title in titles.items()}
    return ProcScan(found, titles, {s.ident: by_pid.get(s.ppid, "") for s in found}, shm)


@dataclass(slots=True)
class ProcessTree:
    """Every process ever seen in one launch. `on_exit` is called once for each.

    `serves(title, parent)` selects the processes, besides the main one, whose exit must be detected at once.
    """

    main: ProcessId
    on_exit: Callable[[WatchedProcess], None]
    on_change: Callable[[], None] = lambda: None
    serves: Callable[[str, str], bool] = lambda title, parent: False
    watched: dict[ProcessId, WatchedProcess] = field(default_factory=dict)
    shm: set[str] = field(default_factory=set)
    stopped: dict[ProcessId, str] = field(default_factory=dict)  # in state T; evidence only, never a trigger
    loading: bool = True
    container: Container | None = None
    _swept: bool = False  # the container was killed as a whole
    _names: frozenset[str] = frozenset()  # under /dev/shm, at the last scan
    _deep: int = NEW_NAMES  # upcoming scans that read the memory maps
    _staggered: bool = False
    _empty: asyncio.Event = field(default_factory=asyncio.Event)

    def add(self, ident: ProcessId, title: str = "", parent: str = "") -> None:
        """Watch one more process."""
        if ident in self.watched:
            return
        try:
            fd = pidfd_open(ident.pid)
        except OSError:
            return
        seen = procfs.stat(ident.pid)
        if seen is None or seen.ident != ident:
            os.close(fd)
            return
        one = WatchedProcess(ident, fd, title=title, parent=parent)
        with contextlib.suppress(OSError):
            one.stat_fd = procfs.open_stat(ident.pid)
        self.watched[ident] = one
        self._empty.clear()
        asyncio.get_running_loop().add_reader(fd, self._readable, one)

    def begin(self, title: str = "") -> None:
        """Watch the main process. If it is already gone, report that in the next loop iteration."""
        self.add(self.main, title)
        if self.main not in self.watched:
            one = self.watched[self.main] = WatchedProcess(self.main, -1, title=title, alive=False)
            self._empty.set()
            asyncio.get_running_loop().call_soon(self._report_exit, one)

    def _readable(self, one: WatchedProcess) -> None:
        asyncio.get_running_loop().remove_reader(one.fd)
        one.alive = False
        one.read_status()
        if not any(w.alive for w in self.watched.values()):
            self._empty.set()
        self._report_exit(one)
        self._forget(one)

    def _report_exit(self, one: WatchedProcess) -> None:
        if not one.told:
            one.told = True
            one.read_status()
            self.on_exit(one)

    def _forget(self, one: WatchedProcess) -> None:
        if one.fd >= 0:
            asyncio.get_running_loop().remove_reader(one.fd)
            os.close(one.fd)
        if one.stat_fd >= 0:
            os.close(one.stat_fd)
        if one.threads is not None:
            one.threads.close()
        one.fd = one.stat_fd = -1

    async def poll_exits(self) -> None:
        """Detect exits of serving processes early, until cancelled or none is alive."""
        loop = asyncio.get_running_loop()
        asked: list[WatchedProcess] = []
        sorted_at = 0.0
        while self.living:
            glance = CONTAINER_POLL if self.loading else SLOW_SCAN
            if loop.time() >= sorted_at + glance or not asked:
                sorted_at = loop.time()
                asked = [one for one in self._serving() if self._needs_polling(one)]
            for one in asked:
                if one.stat_fd >= 0 and not one.told and procfs.is_ending(one.stat_fd):
                    self._report_exit(one)
            if asked:
                await asyncio.sleep(max(EXIT_POLL, len(asked) * POLL_COST / POLL_SHARE))
            else:
                await next_tick(glance)

    def _serving(self) -> list[WatchedProcess]:
        return [w for w in self.living if w.ident == self.main or self.serves(w.title, w.parent)]

    def _needs_polling(self, one: WatchedProcess) -> bool:
        if one.threads is not None and one.threads.whole:
            return False
        count, resident = procfs.size(one.stat_fd)
        if THREADS and count > WATCHED:
            if one.threads is None:
                one.threads = ThreadWatch(one.ident.pid, lambda: self._signed(one))
            one.threads.refresh()
            if one.threads.whole:
                return False
        return resident >= LARGE_RSS

    def _signed(self, one: WatchedProcess, tries: int = CONFIRM_TRIES) -> None:
        """Handle a thread's exit, which may be the start of the process's exit."""
        if one.told or not one.alive or one.stat_fd < 0:
            return
        if procfs.is_ending(one.stat_fd):
            self._report_exit(one)
        elif tries:
            asyncio.get_running_loop().call_later(CONFIRM_POLL, self._signed, one, tries - 1)
        elif one.threads is not None:
            one.threads.refresh()  # the process is alive: watch another thread

    @property
    def living(self) -> list[WatchedProcess]:
        return [w for w in self.watched.values() if w.alive]

    def pids(self) -> frozenset[int]:
        """Return every pid that ever belonged to this launch."""
        return frozenset(i.pid for i in self.watched)

    async def scan(self, *, deep: bool = False, age: float = 0.0) -> int:
        """Scan for new processes, in a snapshot up to `age` seconds old, and return how many were found."""
        listed = self.container.pids() if self.container else None
        seen = await asyncio.to_thread(read_tree, self.main, frozenset(w.ident for w in self.living), deep, listed, age)
        before = len(self.watched)
        for s in seen.stats:
            if s.state not in ("Z", "X"):
                self.add(s.ident, seen.titles[s.ident], seen.parents[s.ident])
        retitled = False
        for ident, title in seen.titles.items():
            # an exited process has no title; keep the last one
            if title and ident in self.watched and self.watched[ident].title != title:
                self.watched[ident].title = title
                retitled = True
        mapped = seen.shm - self.shm
        self.shm |= seen.shm
        self.stopped = {s.ident: seen.titles[s.ident] for s in seen.stats if s.state == "T"}
        grown = len(self.watched) - before
        if grown or mapped or retitled:
            self.on_change()
        return grown

    async def keep_scanning(self) -> None:
        """Scan until cancelled or until nothing is left alive."""
        turn = 0
        while self.living:
            await self.scan(deep=self._is_deep(turn), age=SHARED)
            turn += 1
            await self._pause()

    def _is_deep(self, turn: int) -> bool:
        """Decide whether this scan reads the memory maps, which are thousands of lines per engine process."""
        if self.loading:
            return turn % 8 == 0
        names = procfs.shared_names()
        if names - self._names:
            self._deep = NEW_NAMES
        self._names = names
        self._deep -= 1
        return self._deep >= 0 or turn % DEEP == 0

    async def _pause(self) -> None:
        """Sleep until the next scan, or until the container has an unwatched process."""
        if self.loading:
            await asyncio.sleep(FAST_SCAN)
            return
        if self.container is None or self.container.pids() is None:
            await next_tick(SLOW_SCAN)  # on a shared tick, so that launches share one snapshot of /proc
            return
        every = round(SLOW_SCAN / CONTAINER_POLL)
        # stagger the launches, because their scan threads contend with each other
        beats = every if self._staggered else 1 + self.main.pid % every
        self._staggered = True
        for _ in range(beats):
            await next_tick(CONTAINER_POLL)
            if (self.container.pids() or frozenset()) - {w.ident.pid for w in self.living}:
                return

    def kill(self) -> int:
        """SIGKILL every process that has not had one yet, and return their number."""
        swept: frozenset[int] = frozenset()
        if self.container is not None and not self._swept:
            listed = self.container.pids() or frozenset()
            if self.container.kill():
                self._swept = True
                swept = listed
        waiting = [w for w in self.living if not w.killed]
        for one in waiting:
            if one.ident.pid in swept:
                one.killed = True
            else:
                self.signal_one(one, signal.SIGKILL)
        return len(waiting)

    @staticmethod
    def signal_one(one: WatchedProcess, number: signal.Signals) -> bool:
        one.killed |= number is signal.SIGKILL
        try:
            pidfd_send_signal(one.fd, number)
        except (ProcessLookupError, PermissionError):
            return False
        return True

    async def wait_empty(self, timeout: float) -> bool:
        """Wait until no watched process is alive. Return False on timeout."""
        if not self.living:
            return True
        try:
            await asyncio.wait_for(self._empty.wait(), timeout)
        except TimeoutError:
            return False
        return True

    def close(self) -> None:
        """Stop watching; the processes keep running."""
        for w in self.watched.values():
            self._forget(w)
