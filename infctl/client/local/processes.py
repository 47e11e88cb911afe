"""Tracks the processes that infctl started, on disk, so that no other process is ever signalled.

A process is identified by pid, start time and boot id, which guards against pid reuse and reboots.
"""

import asyncio
import contextlib
import json
import os
import signal
import subprocess
from collections.abc import Iterable, Sequence
from dataclasses import asdict, dataclass
from pathlib import Path

from infctl.adapters.etcd_server import start_ticks
from infctl.adapters.listening import PASSED_SOCKETS
from infctl.adapters.pidfd import pidfd_open, pidfd_send_signal
from infctl.config.replace_file import open_replacement

_POLL_S = 0.05


@dataclass(frozen=True, slots=True)
class ProcessRecord:
    """`start` is in clock ticks since boot (field 22 of /proc/<pid>/stat)."""

    name: str
    pid: int
    start: int
    boot: str

    @property
    def alive(self) -> bool:
        return self.boot == boot_id() and start_ticks(self.pid) == self.start


def boot_id() -> str:
    try:
        return Path("/proc/sys/kernel/random/boot_id").read_text().strip()
    except OSError:
        return ""


class ProcessRegistry:
    """The process records of one cluster, stored in one file."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._children: dict[int, subprocess.Popen[bytes]] = {}

    def read(self) -> dict[str, ProcessRecord]:
        try:
            entries = json.loads(self._path.read_bytes())
            return {entry["name"]: ProcessRecord(**entry) for entry in entries}
        except OSError, ValueError, TypeError, KeyError:
            return {}

    def alive(self, name: str) -> ProcessRecord | None:
        record = self.read().get(name)
        if record is not None:
            self._reap(record.pid)
        return record if record is not None and record.alive else None

    def spawn(
        self, name: str, argv: Sequence[str], log: Path, cwd: Path | None = None, descriptors: Sequence[int] = ()
    ) -> ProcessRecord:
        """Start a process in its own session with its output in `log`, and record it. `descriptors` are its port's."""
        log.parent.mkdir(parents=True, exist_ok=True)
        with open(log, "ab") as out:
            process = subprocess.Popen(
                list(argv),
                stdin=subprocess.DEVNULL,
                stdout=out,
                stderr=out,
                start_new_session=True,
                cwd=cwd or self._path.parent,
                pass_fds=descriptors,
                env=os.environ | {PASSED_SOCKETS: ",".join(map(str, descriptors))} if descriptors else None,
            )
        self._children[process.pid] = process
        record = ProcessRecord(name, process.pid, start_ticks(process.pid) or 0, boot_id())
        self._write([*(r for r in self.read().values() if r.name != name), record])
        return record

    def forget(self) -> None:
        self._path.unlink(missing_ok=True)

    async def stop(self, name: str, *, timeout: float, again_after: float = 0.0) -> bool:
        """Send SIGTERM, again after `again_after` (0: never), and SIGKILL after `timeout`; False if not running."""
        record = self.alive(name)
        if record is None:
            return False
        loop = asyncio.get_running_loop()
        began = loop.time()
        signalled_twice = again_after <= 0
        send(record, signal.SIGTERM)
        while loop.time() - began < timeout:
            self._reap(record.pid)
            if not record.alive:
                return True
            if not signalled_twice and loop.time() - began >= again_after:
                signalled_twice = True
                send(record, signal.SIGTERM)
            await asyncio.sleep(_POLL_S)
        send(record, signal.SIGKILL)
        await wait_gone([record], 5.0)
        self._reap(record.pid)
        return True

    def _reap(self, pid: int) -> None:
        child = self._children.get(pid)
        if child is not None and child.poll() is not None:
            del self._children[pid]

    def _write(self, records: Iterable[ProcessRecord]) -> None:
        with open_replacement(self._path, durable=False) as file:
            file.write(json.dumps([asdict(record) for record in records], indent=1).encode())


def send(record: ProcessRecord, number: signal.Signals) -> bool:
    """Signal exactly the recorded process; False when it is gone."""
    try:
        fd = pidfd_open(record.pid)
    except ProcessLookupError:
        return False
    try:
        if not record.alive:  # checked after opening, when the pidfd can no longer refer to another process
            return False
        with contextlib.suppress(ProcessLookupError):
            pidfd_send_signal(fd, number)
        return True
    finally:
        os.close(fd)


async def wait_gone(records: Sequence[ProcessRecord], timeout: float) -> bool:
    """Wait up to `timeout` seconds; return whether all processes have exited."""
    loop = asyncio.get_running_loop()
    deadline = loop.time() + timeout
    while any(r.alive for r in records):
        if loop.time() >= deadline:
            return False
        await asyncio.sleep(_POLL_S)
    return True


def read_engine_processes(state_dir: Path) -> list[ProcessRecord]:
    """Return the engine processes listed in a daemon's state files, which outlive a killed daemon."""
    records: list[ProcessRecord] = []
    for path in state_dir.rglob("groups/*.json"):
        with contextlib.suppress(OSError, ValueError, TypeError, KeyError, AttributeError):
            state = json.loads(path.read_bytes())
            for process in state.get("processes", ()):
                records.append(
                    ProcessRecord(f"group/{state['group']}", process["pid"], process["start"], state["boot_id"])
                )
    return records
