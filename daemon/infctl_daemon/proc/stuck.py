"""Reports where in the kernel a process that survived SIGKILL is waiting.

A process in state D cannot be helped from outside. It runs no more code, but keeps what it has until it exits.
"""

from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path

from infctl_daemon.proc import procfs
from infctl_daemon.proc.procfs import ProcessId

PROC = Path("/proc")
MAX_FRAMES = 6


@dataclass(frozen=True, slots=True)
class StuckProcess:
    """A process that does not die. `stack` is innermost first, and empty if unreadable."""

    ident: ProcessId
    title: str
    state: str
    channel: str
    stack: tuple[str, ...]

    @property
    def text(self) -> str:
        where = f" in {self.channel}" if self.channel else ""
        stack = f" ({' < '.join(self.stack)})" if self.stack else ""
        return f"{self.title or 'process'} (pid {self.ident.pid}) in state {self.state}{where}{stack}"


def _read(pid: int, name: str) -> str:
    try:
        return (PROC / str(pid) / name).read_text(errors="replace")
    except OSError:
        return ""


def examine(ident: ProcessId, title: str = "") -> StuckProcess | None:
    """Read the process's wait channel and stack. Return None if all its threads have exited."""
    process = procfs.stat(ident.pid)
    if process is None or process.ident != ident:
        return None
    thread = _find_remaining_thread(ident.pid) if process.state in ("Z", "X") else process
    if thread is None:
        return None
    channel = _read(thread.ident.pid, "wchan").strip()
    # "[<0>] nv_wait_event+0x1c/0x40 [nvidia]"
    lines = (line.split("]", 1)[-1].strip() for line in _read(thread.ident.pid, "stack").splitlines()[:MAX_FRAMES])
    stack = tuple(line.split("+", 1)[0] for line in lines if line)
    return StuckProcess(ident, title, thread.state, "" if channel == "0" else channel, stack)


def _find_remaining_thread(pid: int) -> procfs.Stat | None:
    """Return a thread that has outlived the main one. /proc/<thread id> can be read like a process."""
    try:
        thread_ids = [int(path.name) for path in (PROC / str(pid) / "task").iterdir()]
    except OSError:
        return None
    for thread in map(procfs.stat, thread_ids):
        if thread is not None and thread.state not in ("Z", "X"):
            return thread
    return None


def text(processes: Iterable[StuckProcess]) -> str:
    """Describe the processes in one line, those in state D first."""
    ordered = sorted(processes, key=lambda process: (process.state != "D", process.ident.pid))
    return "; ".join(process.text for process in ordered)
