"""Watches all processes of one launch and reports an exit within milliseconds.

A pidfd becomes readable only after the process's memory is freed, which is slow for gigabytes. So two threads of each
serving process are watched too (`threads.py`); where that is impossible, large processes are polled.

Invariants: each process is watched once, through a pidfd checked against its start time, so a reused pid is never
watched or killed; no process gets SIGKILL twice. Scans for new processes, in the container or else in all of /proc, are
frequent while the engine loads and slow afterwards.
"""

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
from infctl_daemon.proc.threads import WATCHED_THREADS, ThreadWatch, has_thread_pidfds
from infctl_daemon.runtime.ticker import next_tick

EXIT_POLL = 0.02
POLL_COST = 10e-6  # seconds to poll one process
POLL_SHARE = 0.005  # of a core, for all polling
LARGE_RSS = 256 * 2**20  # resident bytes above which a process is polled
CONFIRM_POLL = 0.002  # seconds between polls for the process's exit after one of its threads exits
CONFIRM_TRIES = 50
HAS_THREAD_PIDFDS = has_thread_pidfds()
FAST_SCAN = 0.25
SLOW_SCAN = 5.0
SNAPSHOT_MAX_AGE = 0.1  # seconds for which launches share one snapshot of /proc
CONTAINER_POLL = 1.0  # seconds between checks of a container for new processes
DEEP_SCAN_PERIOD = 60  # every this many scans, read the memory maps
DEEP_SCANS_PER_NEW_NAME = 2  # scans that read the maps after a name appears in /dev/shm; it exists before it is mapped


@dataclass(slots=True)
class WatchedProcess:
    """One process of the launch. `title` is the last one read while it lived."""

    ident: ProcessId
    fd: int
    stat_fd: int = -1
    title: str = ""
    parent: str = ""  # the parent's title
    alive: bool = True
    exit_reported: bool = False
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
    main: ProcessId,
    known: frozenset[ProcessId],
    deep: bool,
    container_pids: frozenset[int] | None = None,
    age: float = 0.0,
) -> ProcScan:
    """Read the launch's processes and titles and, with `deep`, their shared memory.

    Without `container_pids`, search a snapshot of /proc up to `age` seconds old.
    """
    if container_pids is None:
        members = procfs.members(procfs.recent_snapshot(age) if age else procfs.snapshot(), main, known)
    else:
        stats = (procfs.stat(pid) for pid in container_pids | {ident.pid for ident in known})
        # skip known pids that have been reused
        members = [stat for stat in stats if stat and (stat.ident.pid in container_pids or stat.ident in known)]
    shm: set[str] = set()
    if deep:
        for stat in members:
            shm |= procfs.shared_memory(stat.ident.pid)
    titles = {stat.ident: procfs.title(stat.ident.pid) for stat in members}
    by_pid = {ident.pid: title for ident, title in titles.items()}
    return ProcScan(members, titles, {stat.ident: by_pid.get(stat.ppid, "") for stat in members}, shm)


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
    _container_killed: bool = False  # the container was killed as a whole
    _shm_names: frozenset[str] = frozenset()  # under /dev/shm, at the last scan
    _deep_scans_left: int = DEEP_SCANS_PER_NEW_NAME  # upcoming scans that read the memory maps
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
        stat = procfs.stat(ident.pid)
        if stat is None or stat.ident != ident:
            os.close(fd)
            return
        process = WatchedProcess(ident, fd, title=title, parent=parent)
        with contextlib.suppress(OSError):
            process.stat_fd = procfs.open_stat(ident.pid)
        self.watched[ident] = process
        self._empty.clear()
        asyncio.get_running_loop().add_reader(fd, self._on_pidfd_readable, process)

    def begin(self, title: str = "") -> None:
        """Watch the main process. If it is already gone, report that in the next loop iteration."""
        self.add(self.main, title)
        if self.main not in self.watched:
            process = self.watched[self.main] = WatchedProcess(self.main, -1, title=title, alive=False)
            self._empty.set()
            asyncio.get_running_loop().call_soon(self._report_exit, process)

    def _on_pidfd_readable(self, process: WatchedProcess) -> None:
        asyncio.get_running_loop().remove_reader(process.fd)
        process.alive = False
        process.read_status()
        if not any(other.alive for other in self.watched.values()):
            self._empty.set()
        self._report_exit(process)
        self._close_descriptors(process)

    def _report_exit(self, process: WatchedProcess) -> None:
        if not process.exit_reported:
            process.exit_reported = True
            process.read_status()
            self.on_exit(process)

    def _close_descriptors(self, process: WatchedProcess) -> None:
        if process.fd >= 0:
            asyncio.get_running_loop().remove_reader(process.fd)
            os.close(process.fd)
        if process.stat_fd >= 0:
            os.close(process.stat_fd)
        if process.threads is not None:
            process.threads.close()
        process.fd = process.stat_fd = -1

    async def poll_exits(self) -> None:
        """Detect exits of serving processes early, until cancelled or none is alive."""
        loop = asyncio.get_running_loop()
        polled: list[WatchedProcess] = []
        selected_at = 0.0
        while self.living:
            interval = CONTAINER_POLL if self.loading else SLOW_SCAN
            if loop.time() >= selected_at + interval or not polled:
                selected_at = loop.time()
                polled = [process for process in self._serving() if self._needs_polling(process)]
            for process in polled:
                if process.stat_fd >= 0 and not process.exit_reported and procfs.is_ending(process.stat_fd):
                    self._report_exit(process)
            if polled:
                await asyncio.sleep(max(EXIT_POLL, len(polled) * POLL_COST / POLL_SHARE))
            else:
                await next_tick(interval)

    def _serving(self) -> list[WatchedProcess]:
        return [
            process
            for process in self.living
            if process.ident == self.main or self.serves(process.title, process.parent)
        ]

    def _needs_polling(self, process: WatchedProcess) -> bool:
        if process.threads is not None and process.threads.is_complete:
            return False
        thread_count, resident = procfs.size(process.stat_fd)
        if HAS_THREAD_PIDFDS and thread_count > WATCHED_THREADS:
            if process.threads is None:
                process.threads = ThreadWatch(process.ident.pid, lambda: self._confirm_exit(process))
            process.threads.refresh()
            if process.threads.is_complete:
                return False
        return resident >= LARGE_RSS

    def _confirm_exit(self, process: WatchedProcess, tries: int = CONFIRM_TRIES) -> None:
        """Handle a thread's exit, which may be the start of the process's exit."""
        if process.exit_reported or not process.alive or process.stat_fd < 0:
            return
        if procfs.is_ending(process.stat_fd):
            self._report_exit(process)
        elif tries:
            asyncio.get_running_loop().call_later(CONFIRM_POLL, self._confirm_exit, process, tries - 1)
        elif process.threads is not None:
            process.threads.refresh()  # the process is alive: watch another thread

    @property
    def living(self) -> list[WatchedProcess]:
        return [process for process in self.watched.values() if process.alive]

    def pids(self) -> frozenset[int]:
        """Return every pid that ever belonged to this launch."""
        return frozenset(ident.pid for ident in self.watched)

    async def scan(self, *, deep: bool = False, age: float = 0.0) -> int:
        """Scan for new processes, in a snapshot up to `age` seconds old, and return how many were found."""
        container_pids = self.container.pids() if self.container else None
        scan = await asyncio.to_thread(
            read_tree, self.main, frozenset(process.ident for process in self.living), deep, container_pids, age
        )
        before = len(self.watched)
        for stat in scan.stats:
            if stat.state not in ("Z", "X"):
                self.add(stat.ident, scan.titles[stat.ident], scan.parents[stat.ident])
        retitled = False
        for ident, title in scan.titles.items():
            # an exited process has no title; keep the last one
            if title and ident in self.watched and self.watched[ident].title != title:
                self.watched[ident].title = title
                retitled = True
        new_shm = scan.shm - self.shm
        self.shm |= scan.shm
        self.stopped = {stat.ident: scan.titles[stat.ident] for stat in scan.stats if stat.state == "T"}
        added = len(self.watched) - before
        if added or new_shm or retitled:
            self.on_change()
        return added

    async def keep_scanning(self) -> None:
        """Scan until cancelled or until nothing is left alive."""
        scan_count = 0
        while self.living:
            with contextlib.suppress(OSError):  # the daemon is out of descriptors for now
                await self.scan(deep=self._is_deep(scan_count), age=SNAPSHOT_MAX_AGE)
            scan_count += 1
            await self._wait_for_next_scan()

    def _is_deep(self, scan_count: int) -> bool:
        """Decide whether this scan reads the memory maps, which are thousands of lines per engine process."""
        names = procfs.shared_names()
        if names - self._shm_names:
            self._deep_scans_left = DEEP_SCANS_PER_NEW_NAME
        self._shm_names = names
        self._deep_scans_left -= 1
        return self._deep_scans_left >= 0 or scan_count % DEEP_SCAN_PERIOD == 0

    async def _wait_for_next_scan(self) -> None:
        """Sleep until the next scan, or until the container has an unwatched process."""
        if self.loading:
            await asyncio.sleep(FAST_SCAN)
            return
        if self.container is None or self.container.pids() is None:
            await next_tick(SLOW_SCAN)  # on a shared tick, so that launches share one snapshot of /proc
            return
        ticks_per_scan = round(SLOW_SCAN / CONTAINER_POLL)
        # stagger the launches, because their scan threads contend with each other
        ticks = ticks_per_scan if self._staggered else 1 + self.main.pid % ticks_per_scan
        self._staggered = True
        for _ in range(ticks):
            await next_tick(CONTAINER_POLL)
            if (self.container.pids() or frozenset()) - {process.ident.pid for process in self.living}:
                return

    def kill(self) -> int:
        """SIGKILL every process that has not had one yet, and return their number."""
        killed_pids: frozenset[int] = frozenset()
        if self.container is not None and not self._container_killed:
            container_pids = self.container.pids() or frozenset()
            if self.container.kill():
                self._container_killed = True
                killed_pids = container_pids
        targets = [process for process in self.living if not process.killed]
        for process in targets:
            if process.ident.pid in killed_pids:
                process.killed = True
            else:
                self.send_signal(process, signal.SIGKILL)
        return len(targets)

    @staticmethod
    def send_signal(process: WatchedProcess, number: signal.Signals) -> bool:
        if number is signal.SIGKILL:
            process.killed = True
        try:
            pidfd_send_signal(process.fd, number)
        except ProcessLookupError, PermissionError:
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

    def forget_survivors(self) -> None:
        """Count killed processes as gone. The kernel ends each one as soon as its system call returns."""
        for process in self.living:
            process.alive = False
            self._close_descriptors(process)
        self._empty.set()

    def close(self) -> None:
        """Stop watching; the processes keep running."""
        for process in self.watched.values():
            self._close_descriptors(process)
