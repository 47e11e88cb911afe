"""Real etcd servers for tests, in every version found on this machine, which can be killed and frozen."""

import asyncio
import contextlib
import os
import shutil
import signal
import time
from collections.abc import AsyncIterator, Coroutine
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

from infctl.adapters.etcd import EtcdStore
from infctl.adapters.etcd_binary import EtcdBinary, etcd_beside, packaged_etcd, read_version
from infctl.adapters.etcd_cluster import EmbeddedCluster
from infctl.adapters.etcd_server import EmbeddedEtcd, RunningEtcd, start_ticks
from infctl.config.context import cache_home
from infctl.domain.errors import StartFailed, StoreFull, StoreUnavailable
from infctl.ports.store import Alive, Events, Interrupted, Relist, WatchEvent, WatchItem
from tests.support.clients.stream_client import PATIENCE


def find_binaries() -> list[EtcdBinary]:
    """One program for each version: INFCTL_ETCD, PATH, Debian's 3.4 in the cache, and what a demo would start."""
    debian = cache_home() / "etcd-3.4" / "usr" / "bin" / "etcd"
    own = packaged_etcd() or etcd_beside()
    named = [os.environ.get("INFCTL_ETCD"), shutil.which("etcd"), debian if debian.exists() else None, own]
    binaries = [read_version(Path(path)) for path in named if path]
    return list({binary.version: binary for binary in binaries}.values())


BINARIES = find_binaries()
ETCDCTL = shutil.which(BINARIES[-1].path.with_name("etcdctl") if BINARIES else "etcdctl") or shutil.which("etcdctl")


class LiveEtcd:
    """An etcd under test. Whatever a test did to it, `close()` leaves no process behind."""

    def __init__(self, binary: EtcdBinary, folder: Path, server: EmbeddedEtcd | None = None) -> None:
        self.binary = binary
        self.server = server or EmbeddedEtcd(folder, binary=binary.path, unsafe_no_fsync=True)
        self.running: RunningEtcd | None = None

    async def start(self) -> LiveEtcd:
        self.running = await self.server.start()
        return self

    @property
    def endpoint(self) -> str:
        assert self.running
        return self.running.endpoint

    @property
    def endpoints(self) -> list[str]:
        return [self.endpoint]

    def freeze(self) -> None:
        """SIGSTOP, and every thread stands still when this returns."""
        assert self.running
        self._signal(signal.SIGSTOP)
        deadline = time.monotonic() + PATIENCE
        tasks = Path(f"/proc/{self.running.pid}/task")
        while any((t / "stat").read_text().rpartition(")")[2].split()[0] != "T" for t in tasks.iterdir()):
            assert time.monotonic() < deadline, "a stopped etcd goes on running"
            time.sleep(0.001)

    def thaw(self) -> None:
        self._signal(signal.SIGCONT)

    def kill(self) -> None:
        """SIGKILL, and gone when this returns."""
        assert self.running
        self._signal(signal.SIGKILL)
        deadline = time.monotonic() + PATIENCE
        while start_ticks(self.running.pid) is not None:
            assert time.monotonic() < deadline, "a killed etcd goes on living"
            time.sleep(0.005)

    def _signal(self, number: int) -> None:
        assert self.running and self.running.alive
        os.kill(self.running.pid, number)

    async def close(self) -> None:
        if (running := self.server.running) is not None:
            os.kill(running.pid, signal.SIGCONT)
            await self.server.stop(timeout=2.0)


class LiveCluster:
    """Three members under test, by name; `close()` leaves no process behind."""

    def __init__(self, binary: EtcdBinary, folder: Path) -> None:
        self.binary = binary
        self.folder = folder
        self.cluster = EmbeddedCluster(folder, 3, binary=binary.path, unsafe_no_fsync=True)
        self.members: list[LiveEtcd] = []

    async def start(self) -> LiveCluster:
        try:
            running = await self.cluster.start()
        except StartFailed as failed:
            # another run of tests took one of the ports meanwhile: once more, with others
            if "address already in use" not in failed.message:
                raise
            folder = self.folder / "again"
            self.cluster = EmbeddedCluster(folder, 3, binary=self.binary.path, unsafe_no_fsync=True)
            running = await self.cluster.start()
        servers = self.cluster.members.values()
        self.members = [LiveEtcd(self.binary, server.dir, server) for server in servers]
        for member, process in zip(self.members, running, strict=True):
            member.running = process
        return self

    @property
    def endpoints(self) -> list[str]:
        return [member.endpoint for member in self.members]

    def at(self, endpoint: str) -> LiveEtcd:
        return next(member for member in self.members if member.endpoint == endpoint)

    def others(self, *but: LiveEtcd) -> list[LiveEtcd]:
        return [member for member in self.members if member not in but]

    async def leader(self) -> LiveEtcd:
        """The member that the others follow now; waits for an election."""
        deadline = time.monotonic() + PATIENCE
        while time.monotonic() < deadline:
            for member in self.members:
                async with store_on(member.endpoint) as store:
                    with contextlib.suppress(StoreUnavailable):
                        status = await store.status(timeout=0.5)
                        if status.leader == status.member_id:
                            return member
            await asyncio.sleep(0.05)
        raise AssertionError("no member leads")

    async def close(self) -> None:
        for running in self.cluster.running.values():
            os.kill(running.pid, signal.SIGKILL)  # a clean end takes seconds, and nobody reads this data again
        await self.cluster.stop(timeout=2.0)


@asynccontextmanager
async def live_cluster(binary: EtcdBinary, folder: Path) -> AsyncIterator[LiveCluster]:
    etcds = LiveCluster(binary, folder)
    try:
        yield await etcds.start()
    finally:
        await etcds.close()


@asynccontextmanager
async def live_etcd(binary: EtcdBinary, folder: Path) -> AsyncIterator[LiveEtcd]:
    etcd = LiveEtcd(binary, folder)
    try:
        yield await etcd.start()
    finally:
        await etcd.close()


@asynccontextmanager
async def store_on(*endpoints: str) -> AsyncIterator[EtcdStore]:
    store = EtcdStore(endpoints)
    try:
        yield store
    finally:
        await store.close()


async def within[T](seconds: float, work: Coroutine[Any, Any, T]) -> T:
    """The result, or a failed test after `seconds`, and not before `PATIENCE`: nothing waits without an end."""
    async with asyncio.timeout(max(seconds, PATIENCE)):
        return await work


class Reader:
    """Collects what a watch says, in a task of its own, with the time at which each item came."""

    def __init__(self, watch: Any) -> None:
        self.watch = watch
        self.items: list[WatchItem] = []
        self.times: list[float] = []
        self._news = asyncio.Event()
        self._task = asyncio.create_task(self._read())

    async def _read(self) -> None:
        async for item in self.watch:
            self.items.append(item)
            self.times.append(time.monotonic())
            self._news.set()

    @property
    def events(self) -> list[WatchEvent]:
        return [event for item in self.items if isinstance(item, Events) for event in item.events]

    def count(self, kind: type) -> int:
        return sum(isinstance(item, kind) for item in self.items)

    @property
    def relists(self) -> list[Relist]:
        return [item for item in self.items if isinstance(item, Relist)]

    async def until(self, what: Any, seconds: float = 10.0) -> None:
        """Wait until `what(self)` is true, as patiently as `within`."""
        async with asyncio.timeout(max(seconds, PATIENCE)):
            while not what(self):
                self._news.clear()
                await self._news.wait()

    async def until_keys(self, *keys: str, seconds: float = 10.0) -> None:
        await self.until(lambda r: [e.key for e in r.events][-len(keys) :] == list(keys), seconds)

    async def until_alive(self, seconds: float = 10.0) -> None:
        """Wait for the next `Alive`."""
        previous_count = len(self.items)
        await self.until(lambda r: any(isinstance(i, Alive) for i in r.items[previous_count:]), seconds)

    async def until_interrupted(self, seconds: float = 10.0) -> None:
        await self.until(lambda r: bool(r.items) and isinstance(r.items[-1], Interrupted), seconds)

    async def close(self) -> None:
        await self.watch.aclose()
        await within(5, _finished(self._task))


async def _finished(task: asyncio.Task[None]) -> None:
    await task


async def fill(store: EtcdStore, prefix: str) -> int:
    """Put large values under `prefix` until the database is full; how many were taken.

    Counted puts would not do: the quota is held against what was committed, ten times a second, and a quick machine is
    past any count by then.
    """
    taken = 0
    async with asyncio.timeout(PATIENCE):
        while True:
            try:
                await store.put(f"{prefix}{taken}", b"." * 200_000)
            except StoreFull:
                return taken
            taken += 1
