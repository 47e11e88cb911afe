"""A private /proc, /sys and /dev/shm, and descriptors that are closed when their process ends. Other files are real."""

import fcntl
import io
import os
import shutil
from pathlib import Path

from tests.simulation.system import kernel
from tests.simulation.system.kernel import Process

_PRIVATE = ("/proc", "/dev/shm", "/sys/")
_MEMORY_KB = 2**30  # a GPU host's, whatever the real one has free
_MEMORY_FIELDS = ("MemTotal", "MemFree", "MemAvailable")
_UNUSED_FIELDS = ("Buffers", "Cached", "Shmem", "Active", "Inactive")
_DISK = shutil._ntuple_diskusage(total=2**42, used=0, free=2**42)

_real_close = os.close
_real_flock = fcntl.flock
_owners: dict[int, Process] = {}  # by descriptor
_root = ""


def own(fd: int, process: Process | None = None) -> int:
    """Close the descriptor when the process ends. Until then, only `os.close` may close it."""
    process = _owners[fd] = process or kernel.current.process
    process.resources[fd] = lambda: _close(fd)
    return fd


def disown(fd: int) -> None:
    if owner := _owners.pop(fd, None):
        owner.resources.pop(fd, None)


def _close(fd: int) -> None:
    disown(fd)
    _real_close(fd)


def _flock(file, operation: int) -> None:
    _real_flock(file, operation)
    if isinstance(file, int):
        own(file)
    else:
        kernel.current.process.resources[file] = file.close


def _locate(path):
    if not isinstance(path, int) and (name := os.fsdecode(path)).startswith(_PRIVATE):
        return os.fsencode(_root + name) if isinstance(path, bytes) else _root + name
    return path


def _redirect(function):
    return lambda path=".", *arguments, **options: function(_locate(path), *arguments, **options)


def _redirect_both(function):
    return lambda source, target, **options: function(_locate(source), _locate(target), **options)


def _describe(process: Process) -> None:
    """Write the process's folder in /proc. Readers keep `stat` open, so it is rewritten in place."""
    folder = Path(_root, "proc", str(process.pid))
    if process.state == "X":
        shutil.rmtree(folder)
        return
    code = process.code or 0
    fields = dict.fromkeys(range(3, 53), 0)  # numbered as in proc(5)
    fields[3] = process.state
    fields[4] = process.parent.pid if process.parent else 1
    fields[6] = process.session
    fields[20] = 1  # threads
    fields[22] = int(process.started_at * 100)
    fields[52] = -code if code < 0 else code << 8
    name = Path(process.argv[0]).name[:15]
    if not folder.exists():
        (folder / "task").mkdir(parents=True)
        (folder / "statm").write_text("0 0 0 0 0 0 0\n")
        (folder / "environ").write_bytes(b"".join(b"%b=%b\0" % variable for variable in process.env.items()))
    (folder / "stat").write_text(f"{process.pid} ({name}) {' '.join(map(str, fields.values()))}\n")
    (folder / "status").write_text(f"Name:\t{name}\nState:\t{process.state}\nSigPnd:\t0\nShdPnd:\t0\n")
    (folder / "cmdline").write_text("\0".join([*process.argv, ""]) if process.is_alive else "")


REPLACEMENTS = {
    **{function: _redirect(function) for function in (io.open, os.open, os.stat, os.listdir, os.scandir, os.unlink)},
    **{function: _redirect(function) for function in (os.lstat, os.mkdir, os.rmdir, os.utime)},
    **{function: _redirect_both(function) for function in (os.rename, os.replace)},
    os.close: _close,
    os.fsync: lambda fd: None,
    fcntl.flock: _flock,
    shutil.disk_usage: lambda path: _DISK,
}


def install(folder: Path) -> None:
    global _root
    _root = str(folder)
    proc = folder / "proc"
    for path in (folder / "dev/shm", proc / "self", proc / "sys/kernel/random"):
        path.mkdir(parents=True)
    for name in ("fd", "ns"):
        (proc / "self" / name).symlink_to(f"/proc/self/{name}")
    (proc / "locks").symlink_to("/proc/locks")
    (proc / "self/mountinfo").write_text("")  # no cgroups, so that launches are sessions
    (proc / "self/cgroup").write_text("0::/\n")
    (proc / "self/statm").write_text("0 0 0 0 0 0 0\n")
    (proc / "sys/kernel/random/boot_id").write_text("simulation\n")
    (proc / "stat").write_text("btime 0\n")
    memory = dict.fromkeys(_MEMORY_FIELDS, _MEMORY_KB) | dict.fromkeys(_UNUSED_FIELDS, 0)
    (proc / "meminfo").write_text("".join(f"{name}: {size} kB\n" for name, size in memory.items()))
    kernel.on_change.append(_describe)
