"""The routing snapshot on disk, for a gateway that starts during an etcd outage (R5).

The file is private (it holds keys) and replaced atomically. It is written at most once a second, and only with
data from etcd. A damaged or foreign file is rejected with a reason, and never prevents a start.
"""

import asyncio
import contextlib
import os
import stat
from pathlib import Path
from typing import Protocol

import msgspec
import structlog

from infctl.config.replace_file import list_temporaries
from infctl.domain.routing.spares import Spares
from infctl.store import stamp
from infctl.store.records.cluster import EndpointRecord, FaultNotice, Generation, PoolSpec, Secret
from infctl_daemon.gateway.routing.served_names import PoolHistory
from infctl_daemon.proc.state_file import write_durably

log = structlog.get_logger()
MIN_WRITE_INTERVAL = 1.0
REFRESH_INTERVAL = 60.0  # even without changes, so that its age shows when etcd last responded
MAX_BYTES = 256 * 1024 * 1024
CLOCK_SLACK_S = 60.0


class Snapshot(msgspec.Struct, frozen=True, kw_only=True):
    """`revision` and `cluster_id` identify the etcd state; `taken_ms` is the Unix time when it was last confirmed."""

    v: int = 1
    cluster: str
    cluster_id: int
    revision: int
    taken_ms: float
    taken_at: str = ""
    endpoints: list[EndpointRecord]
    secrets: dict[str, Secret]
    generations: dict[str, Generation]
    faults: list[FaultNotice]
    pools: dict[str, PoolSpec]
    spares: dict[str, dict[str, Spares]] = {}
    histories: dict[str, PoolHistory] = {}
    peer_key: str = ""

    def age(self) -> float:
        """Return the seconds since etcd confirmed it."""
        return max(0.0, (stamp.now_ms() - self.taken_ms) / 1000.0)


class SnapshotRejected(Exception):
    """The file must not be used; the message says why."""


class SnapshotFile:
    """One gateway's snapshot file. `max_age` is in seconds; 0 disables it."""

    def __init__(self, path: Path, cluster: str, max_age: float) -> None:
        self.path = path
        self.cluster = cluster
        self.max_age = max_age

    def write(self, snapshot: Snapshot) -> None:
        """Raises OSError."""
        write_durably(self.path, msgspec.json.encode(snapshot))

    def clean(self) -> None:
        """Remove temporary files left by an interrupted write."""
        for leftover in list_temporaries(self.path.parent, self.path.name):
            with contextlib.suppress(OSError):
                leftover.unlink()

    def read(self) -> Snapshot | None:
        """Return the snapshot, however old, or None if there is no file. Raises SnapshotRejected."""
        try:
            # neither follow symlinks nor block on a pipe: nothing at this path may hold up a start
            fd = os.open(self.path, os.O_RDONLY | os.O_CLOEXEC | os.O_NOFOLLOW | os.O_NONBLOCK)
        except FileNotFoundError:
            return None
        except OSError as error:
            raise SnapshotRejected(f"it cannot be opened: {error.strerror}") from None
        try:
            self._check_owner(os.fstat(fd))
            with os.fdopen(fd, "rb", closefd=False) as file:
                data = file.read(MAX_BYTES)
        except OSError as error:
            raise SnapshotRejected(f"it cannot be read: {error.strerror}") from None
        finally:
            os.close(fd)
        return self._decode(data)

    def _check_owner(self, status: os.stat_result) -> None:
        if not stat.S_ISREG(status.st_mode) or status.st_size > MAX_BYTES:
            raise SnapshotRejected("it is not a regular file, or is too large")
        if status.st_mode & 0o077:
            raise SnapshotRejected(f"others may read or write it (mode {stat.S_IMODE(status.st_mode):04o}, not 0600)")
        if status.st_uid != os.geteuid():
            raise SnapshotRejected(f"it belongs to user {status.st_uid}")

    def _decode(self, data: bytes) -> Snapshot:
        try:
            snapshot = msgspec.json.decode(data, type=Snapshot)
        except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
            raise SnapshotRejected(f"it is damaged: {error}") from None
        if snapshot.v != 1:
            raise SnapshotRejected(f"version {snapshot.v} is not supported")
        if snapshot.cluster != self.cluster:
            raise SnapshotRejected(f"it belongs to cluster {snapshot.cluster!r}, not {self.cluster!r}")
        if snapshot.taken_ms > stamp.now_ms() + CLOCK_SLACK_S * 1000.0:
            raise SnapshotRejected("its timestamp is in the future")
        return snapshot


class Source(Protocol):
    """What the writer needs from the routing table."""

    changed: asyncio.Event
    source: str

    @property
    def replaced(self) -> str: ...

    def capture(self) -> Snapshot: ...


class SnapshotWriter:
    """Writes the file while the table is backed by etcd. A disk error is only logged."""

    def __init__(self, table: Source, file: SnapshotFile) -> None:
        self._table = table
        self._file = file
        self._written: Snapshot | None = None
        self._failed = False

    async def run(self) -> None:
        if self._file.max_age == 0:
            return  # it would never be read, and it holds keys
        self._file.clean()
        refresh = min(REFRESH_INTERVAL, max(MIN_WRITE_INTERVAL, self._file.max_age / 4))
        while True:
            changed = False
            with contextlib.suppress(TimeoutError):
                # `wait_for` would swallow a cancellation that coincides with a change
                async with asyncio.timeout(refresh):
                    changed = await self._table.changed.wait()
            self._table.changed.clear()
            await self._write(changed=changed)
            await asyncio.sleep(MIN_WRITE_INTERVAL)

    async def _write(self, *, changed: bool) -> None:
        if self._table.source != "store" or self._table.replaced:
            return
        snapshot = self._table.capture()
        old = self._written
        if not changed and old is not None and snapshot.taken_ms - old.taken_ms < MIN_WRITE_INTERVAL * 1000.0:
            return  # nothing new from etcd
        try:
            await asyncio.to_thread(self._file.write, snapshot)
        except OSError as error:
            if not self._failed:
                why = error.strerror or str(error)
                hint = "without it this gateway cannot start during an etcd outage; check stateDir"
                log.warning("snapshot.unwritable", file=str(self._file.path), why=why, hint=hint)
            self._failed = True
            return
        self._failed = False
        self._written = snapshot
