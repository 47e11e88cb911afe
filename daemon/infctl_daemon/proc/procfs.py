"""Reads process membership, titles and shared memory from /proc.

A process is always identified by pid and start time, because pids are reused. One that vanishes during a read is
treated as absent.
"""

import fcntl
import os
import re
import struct
import threading
import time
from dataclasses import dataclass
from pathlib import Path

_PROC = Path("/proc")
_PF_EXITING = 0x4  # include/linux/sched.h
_CHUNK = 1 << 16
_PAGE = os.sysconf("SC_PAGE_SIZE")
# struct pidfd_info of include/uapi/linux/pidfd.h, first version: mask, cgroup id, eleven ids, exit status
_PIDFD_SIZE = 64
_PIDFD_EXIT = 1 << 3
_PIDFD_GET_INFO = (3 << 30) | (_PIDFD_SIZE << 16) | (0xFF << 8) | 11  # _IOWR(0xFF, 11, struct pidfd_info)


@dataclass(frozen=True, slots=True)
class ProcessId:
    """Identifies a process despite pid reuse. `start` is in clock ticks since boot."""

    pid: int
    start: int


@dataclass(frozen=True, slots=True)
class Stat:
    """The fields of /proc/<pid>/stat that we use. `state` is the main thread's letter: R S D T Z …"""

    ident: ProcessId
    ppid: int
    session: int
    state: str
    name: str
    thread_count: int = 1

    @property
    def has_exited(self) -> bool:
        """Whether all threads have exited. A zombie's remaining threads keep its ports and its GPU."""
        return self.state in ("Z", "X") and self.thread_count <= 1


def _read(path: str) -> bytes:
    """Read a /proc file with raw system calls, at half the cost of `Path.read_bytes`. Raises OSError."""
    fd = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    try:
        content = b""
        while chunk := os.read(fd, _CHUNK):
            content += chunk
        return content
    finally:
        os.close(fd)


def stat(pid: int) -> Stat | None:
    try:
        raw = _read(f"/proc/{pid}/stat")
    except OSError:
        return None
    # the name is in parentheses and may hold anything, so split after the last one
    name = raw[raw.find(b"(") + 1 : raw.rfind(b")")].decode(errors="replace")
    fields = raw[raw.rfind(b")") + 2 :].split()
    return Stat(
        ident=ProcessId(pid, int(fields[19])),
        ppid=int(fields[1]),
        session=int(fields[3]),
        state=fields[0].decode(),
        name=name,
        thread_count=int(fields[17]),
    )


def open_stat(pid: int) -> int:
    """Open the process's stat file for repeated reads. Raises OSError."""
    return os.open(_PROC / str(pid) / "stat", os.O_RDONLY | os.O_CLOEXEC)


def is_ending(fd: int) -> bool:
    """Check whether the process behind an `open_stat` descriptor is exiting or gone. Takes about 10 µs.

    This is visible before its memory is freed, which for an engine is 0.1 s to several seconds ahead of the pidfd.
    """
    try:
        raw = os.pread(fd, 1024, 0)
    except ProcessLookupError:
        return True
    except OSError:
        return False
    fields = raw[raw.rfind(b")") + 2 :].split(None, 8)
    return fields[0] in (b"Z", b"X") or bool(int(fields[6]) & _PF_EXITING)


def exit_status(fd: int) -> int | None:
    """Return the exit code or minus the signal from an `open_stat` descriptor, or None if unknown.

    This works for any process until it is reaped.
    """
    try:
        fields = os.pread(fd, 1024, 0).rpartition(b")")[2].split()
        status = int(fields[49])
    except OSError, IndexError, ValueError:
        return None
    # 0 can also mean no permission or, before it is a zombie, not yet set
    if not status and not (fields[0] == b"Z" and os.geteuid() == 0):
        return None
    return os.waitstatus_to_exitcode(status)


def size(fd: int) -> tuple[int, int]:
    """Return the thread count and resident bytes from an `open_stat` descriptor, or zeros."""
    try:
        fields = os.pread(fd, 1024, 0).rpartition(b")")[2].split(None, 23)
        return int(fields[17]), int(fields[21]) * _PAGE
    except OSError, IndexError, ValueError:
        return 0, 0


def is_alive(ident: ProcessId) -> bool:
    """Check that this exact process is running and not a zombie."""
    process = stat(ident.pid)
    return process is not None and process.ident == ident and process.state not in ("Z", "X")


def snapshot() -> list[Stat]:
    """Read every process on the host, at about 30 µs each."""
    processes = (stat(int(name)) for name in os.listdir(_PROC) if name.isdigit())
    return [process for process in processes if process is not None]


_last: tuple[float, list[Stat]] = (0.0, [])
_snapshot_lock = threading.Lock()


def recent_snapshot(max_age: float) -> list[Stat]:
    """Return a snapshot at most `max_age` seconds old, shared between threads."""
    global _last
    with _snapshot_lock:
        if time.monotonic() - _last[0] > max_age:
            _last = (time.monotonic(), snapshot())
        return _last[1]


def members(processes: list[Stat], main: ProcessId, known: frozenset[ProcessId] = frozenset()) -> list[Stat]:
    """Select a launch's processes: the main process's session, the `known` ones, and all their descendants.

    A child with its own session is found through its parent, and an orphan through the session.
    """
    by_pid = {process.ident.pid: process for process in processes}
    leader = by_pid.get(main.pid)
    # a session id is not reused while it has members; a leader with another start time is not ours
    owns_session = main.pid > 0 and (leader is None or leader.ident == main)  # kernel threads are in session 0
    idents = {
        process.ident
        for process in processes
        if process.ident in known or process.ident == main or (owns_session and process.session == main.pid)
    }
    grew = True
    while grew:
        pids = {ident.pid for ident in idents}
        children = {process.ident for process in processes if process.ppid in pids and process.ident not in idents}
        grew = bool(children)
        idents |= children
    return [process for process in processes if process.ident in idents]


def find_by_env(variable: str, value: str) -> list[ProcessId]:
    """Find processes that still have `variable=value` in their initial environment."""
    return _search("environ", f"{variable}={value}")


def started_with(flag: str, value: str) -> list[ProcessId]:
    """Find processes that have these two arguments, and their descendants."""
    processes = frozenset(_search("cmdline", f"{flag}\0{value}"))
    return [member.ident for member in members(snapshot(), ProcessId(-1, 0), processes)] if processes else []


def is_init(pid: int) -> bool:
    """Check whether the process is pid 1 of a pid namespace below ours."""
    try:
        return re.search(rb"\nNSpid:(\t\d+)+\t1\n", _read(f"/proc/{pid}/status")) is not None
    except OSError:
        return False


def _search(file: str, text: str) -> list[ProcessId]:
    needle = os.fsencode(f"\0{text}\0")
    idents = []
    for name in os.listdir(_PROC):
        if not name.isdigit():
            continue
        try:
            content = b"\0" + (_PROC / name / file).read_bytes() + b"\0"
        except OSError:
            continue
        if needle in content and (process := stat(int(name))) is not None:
            idents.append(process.ident)
    return idents


def promised_ports() -> frozenset[int]:
    """Return the ports that command lines in this network namespace name after --port.

    An engine binds its port minutes after it starts, and has no reservation if its daemon is gone.
    """
    own_namespace = _network_namespace("self")
    promised = set()
    for name in os.listdir(_PROC):
        if not name.isdigit():
            continue
        try:
            words = _read(f"/proc/{name}/cmdline").replace(b"--port=", b"--port\0").split(b"\0")
        except OSError:
            continue
        values = (words[i + 1] for i, word in enumerate(words[:-1]) if word == b"--port")
        ports = {int(word) for word in values if word.isdigit()}
        if ports and _network_namespace(name) in (own_namespace, 0):
            promised |= ports
    return frozenset(promised)


def _network_namespace(process: str) -> int:
    """Return the id of the process's network namespace, or 0 if it is not readable."""
    try:
        return os.stat(f"/proc/{process}/ns/net").st_ino
    except OSError:
        return 0


def title(pid: int) -> str:
    """Return the process's shortened command line, which engines overwrite with their role."""
    try:
        raw = _read(f"/proc/{pid}/cmdline")
    except OSError:
        return ""
    words = [word.decode(errors="replace") for word in raw.rstrip(b"\0 ").split(b"\0")]
    if words and "::" in words[0]:
        return words[0].split()[0]
    if "-m" in words[:-1]:
        return words[words.index("-m") + 1]
    return " ".join(words)[:80].strip()


def shared_memory(pid: int) -> set[str]:
    """Return the names in /dev/shm that the process has mapped."""
    try:
        maps = _read(f"/proc/{pid}/maps")
    except OSError:
        return set()
    lines = maps.split(b"\n") if b"/dev/shm/" in maps else ()
    names = (line.partition(b"/dev/shm/")[2] for line in lines)
    return {name.decode(errors="replace").removesuffix(" (deleted)") for name in names if name}


def shared_names() -> frozenset[str]:
    """List /dev/shm."""
    try:
        return frozenset(os.listdir("/dev/shm"))
    except OSError:
        return frozenset()


def loopback_id() -> str:
    """Identify this process's loopback interface by boot and network namespace; "" if unknown."""
    try:
        namespace = (_PROC / "self/ns/net").stat().st_ino
    except OSError:
        return ""
    return f"{boot}/{namespace}" if (boot := boot_id()) else ""


def boot_id() -> str:
    """Return the boot id. Recorded pids are valid only within one boot."""
    try:
        return (_PROC / "sys/kernel/random/boot_id").read_text().strip()
    except OSError:
        return ""


def pidfd_exit_status(fd: int) -> int | None:
    """Return the exit code or minus the signal of any reaped process, from its pidfd (Linux 6.15); else None."""
    info = bytearray(_PIDFD_SIZE)
    struct.pack_into("=Q", info, 0, _PIDFD_EXIT)
    try:
        fcntl.ioctl(fd, _PIDFD_GET_INFO, info)
    except OSError:
        return None
    mask: int = struct.unpack_from("=Q", info)[0]
    status: int = struct.unpack_from("=i", info, 60)[0]
    return os.waitstatus_to_exitcode(status) if mask & _PIDFD_EXIT else None
