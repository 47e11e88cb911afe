"""The parent's handle on one NVML child process: its pipes, its exit and one SIGKILL.

Nothing here blocks the loop, even on a full pipe or a stuck child. A stuck child is reaped if it ever exits. A line
longer than `MAX_LINE` is a protocol error.
"""

import asyncio
import os
import signal
import subprocess
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress

from infctl.adapters.pidfd import pidfd_open, pidfd_send_signal
from infctl_daemon.gpu.nvml.protocol import MAX_LINE
from infctl_daemon.proc import procfs, stuck
from infctl_daemon.proc.procfs import ProcessId
from infctl_daemon.proc.spawn import exit_text

_READ_BYTES = 1 << 16
_LAST_READS = 64  # of output left in the pipe after the child exits
_STDERR_TAIL_BYTES = 2048  # bytes of its standard error
# the child inherits nothing that could be a secret
_INHERITED = ("PATH", "LANG", "LC_ALL", "TZ", "HOME", "VIRTUAL_ENV", "INFCTL_NVML_STUB")
_INHERITED_PREFIXES = ("LD_", "PYTHON", "NVIDIA_")
_unreaped: list[subprocess.Popen[bytes]] = []  # kept referenced to avoid a ResourceWarning


def child_env(parent_env: Mapping[str, str]) -> dict[str, str]:
    return {
        name: value for name, value in parent_env.items() if name in _INHERITED or name.startswith(_INHERITED_PREFIXES)
    }


class NvmlProcess:
    """Calls `on_line` for each line, `on_end` once on exit and `on_protocol_error` on bad output, in the loop.

    Raises OSError if the child cannot be started.
    """

    def __init__(
        self,
        argv: Sequence[str],
        env: Mapping[str, str],
        *,
        on_line: Callable[[bytes], None],
        on_end: Callable[[str], None],
        on_protocol_error: Callable[[str], None],
    ) -> None:
        self._on_line = on_line
        self._on_end = on_end
        self._on_protocol_error = on_protocol_error
        self._loop = asyncio.get_running_loop()
        self._partial_line = bytearray()
        self._tail = b""
        self._killed = False
        self._gone = asyncio.Event()
        self._popen = subprocess.Popen(
            list(argv),
            env=dict(env),
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            start_new_session=True,  # keep Ctrl-C away from the child
            bufsize=0,
        )
        self._fds = [
            os.dup(pipe.fileno()) for pipe in (self._popen.stdin, self._popen.stdout, self._popen.stderr) if pipe
        ]
        for pipe in (self._popen.stdin, self._popen.stdout, self._popen.stderr):
            if pipe:
                pipe.close()
        for fd in self._fds:
            os.set_blocking(fd, False)
        try:
            self._pidfd = pidfd_open(self._popen.pid)
        except OSError:
            self._popen.kill()
            self._close_pipes()
            _unreaped.append(self._popen)
            raise
        stat = procfs.stat(self._popen.pid)
        self.ident = stat.ident if stat else ProcessId(self._popen.pid, 0)
        self._loop.add_reader(self._fds[1], self._read_stdout)
        self._loop.add_reader(self._fds[2], self._read_stderr)
        self._loop.add_reader(self._pidfd, self._on_exit)

    @property
    def gone(self) -> bool:
        return self._gone.is_set()

    @property
    def stderr_tail(self) -> str:
        """The tail of its stderr."""
        return self._tail.decode(errors="replace").strip()

    def where(self) -> str:
        """Describe where in the kernel it is waiting, or return ""."""
        wait = stuck.examine(self.ident, "nvml child")
        return wait.text if wait else ""

    def send(self, line: bytes) -> bool:
        """Send a command. Return False if the child is gone or not reading."""
        try:
            return bool(self._fds) and os.write(self._fds[0], line) == len(line)
        except OSError:
            return False

    def kill(self) -> None:
        """Send SIGKILL, at most once."""
        if self._killed or self.gone:
            return
        self._killed = True
        with suppress(OSError):
            pidfd_send_signal(self._pidfd, signal.SIGKILL)

    async def ended(self, timeout: float) -> bool:
        with suppress(TimeoutError):  # not wait_for, which may swallow a cancellation that comes with the event
            async with asyncio.timeout(timeout):
                await self._gone.wait()
        return self.gone

    def leave(self) -> None:
        """Close the pipes, but keep watching for the exit."""
        self._close_pipes()
        if not self.gone and self._popen not in _unreaped:
            _unreaped.append(self._popen)

    def forget(self) -> None:
        """Close the pipes and stop watching for the exit."""
        self.leave()
        if self._pidfd >= 0:
            self._loop.remove_reader(self._pidfd)
            os.close(self._pidfd)
            self._pidfd = -1

    def _read_stdout(self) -> bool:
        try:
            chunk = os.read(self._fds[1], _READ_BYTES) if self._fds else b""
        except BlockingIOError:
            return False
        except OSError:
            chunk = b""
        if not chunk:
            if self._fds:
                self._loop.remove_reader(self._fds[1])
            return False
        *lines, rest = (self._partial_line + chunk).split(b"\n")
        for line in lines:
            if self._fds:  # a line's handler may have closed the pipes
                self._on_line(bytes(line))
        self._partial_line = rest
        if len(rest) > MAX_LINE and self._fds:
            self._partial_line = bytearray()
            self._on_protocol_error(f"a line of more than {MAX_LINE} bytes")
        return True

    def _read_stderr(self) -> None:
        try:
            chunk = os.read(self._fds[2], _READ_BYTES)
        except OSError:
            chunk = b""
        if chunk:
            self._tail = (self._tail + chunk)[-_STDERR_TAIL_BYTES:]
        elif self._fds:
            self._loop.remove_reader(self._fds[2])

    def _on_exit(self) -> None:
        status = self._popen.poll()
        if status is None:
            return
        for _ in range(_LAST_READS):
            if not self._read_stdout():
                break
        if self._fds:
            self._read_stderr()
        self._gone.set()
        if self._popen in _unreaped:
            _unreaped.remove(self._popen)
        self.forget()
        self._on_end(exit_text(status))

    def _close_pipes(self) -> None:
        fds = self._fds
        self._fds = []
        for fd in fds:
            self._loop.remove_reader(fd)
            os.close(fd)
