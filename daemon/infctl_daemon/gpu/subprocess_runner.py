"""Runs a subprocess that may hang in a driver, without ever waiting for it indefinitely.

The process gets its own session. Its process group gets SIGTERM and then one SIGKILL, only while the leader is
unreaped, so the group id cannot have been reused. Survivors (state D) are reported and left alone. Output beyond a
limit is read and discarded, so the process never blocks on it.
"""

import asyncio
import contextlib
import os
import signal
import subprocess
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass

from infctl.adapters.pidfd import pidfd_open
from infctl_daemon.proc import procfs, stuck
from infctl_daemon.proc.engine_user import EngineUser, popen_as
from infctl_daemon.proc.procfs import ProcessId

TERM_WAIT = 2.0
KILL_WAIT = 5.0  # a CUDA context takes seconds to be torn down
MAX_OUTPUT_BYTES = 256 * 1024
_POLL_SECONDS = 0.05
_uncollected: list[subprocess.Popen[bytes]] = []  # killed but not yet reaped


@dataclass(frozen=True, slots=True)
class RunResult:
    """`code` is the exit code or minus the signal, or None if it is still running. `late` means it timed out.

    `left` are the processes that survived SIGKILL, and `stuck` says where in the kernel they wait.
    """

    code: int | None
    out: bytes
    err: bytes
    late: bool = False
    stuck: str = ""
    left: tuple[ProcessId, ...] = ()


class _Tail:
    """Collects one pipe's output, up to a limit."""

    def __init__(self, fd: int, on_data: Callable[[bytes], None] | None = None) -> None:
        os.set_blocking(fd, False)
        self._fd = fd
        self._on_data = on_data
        self.data = b""
        self.closed = asyncio.Event()
        asyncio.get_running_loop().add_reader(fd, self._read)

    def _read(self) -> None:
        try:
            chunk = os.read(self._fd, 1 << 16)
        except BlockingIOError:
            return
        except OSError:
            chunk = b""
        if not chunk:
            self.close()
            return
        if len(self.data) < MAX_OUTPUT_BYTES:
            self.data += chunk[: MAX_OUTPUT_BYTES - len(self.data)]
            if self._on_data is not None:
                self._on_data(self.data)

    def close(self) -> None:
        if not self.closed.is_set():
            self.closed.set()
            asyncio.get_running_loop().remove_reader(self._fd)
            os.close(self._fd)


async def run(
    argv: Sequence[str],
    env: Mapping[str, str],
    deadline: float,
    *,
    enough: Callable[[bytes], bool] = lambda _: False,
    hold_stdin: bool = False,
    setup: float = 0.0,
    begun: Callable[[bytes], bool] = lambda _: True,
    user: EngineUser | None = None,
) -> RunResult:
    """Run `argv` for at most `deadline` seconds, plus a few to kill it. Raises OSError if it cannot start.

    Once `enough(output so far)` is true, the process is stopped without counting as late. `hold_stdin` keeps its stdin
    open and empty. With `setup`, the deadline starts once `begun(output so far)` is true, which may take that long.
    """
    stdin, stdin_end = os.pipe2(os.O_CLOEXEC) if hold_stdin else (subprocess.DEVNULL, -1)
    try:
        process, out, err = _start(argv, env, stdin, user)
    except OSError:
        if hold_stdin:
            os.close(stdin_end)
        raise
    finally:
        if hold_stdin:
            os.close(stdin)
    stop = asyncio.Event()
    ready = asyncio.Event()

    def on_output(data: bytes) -> None:
        for event, reached in ((stop, enough), (ready, begun)):
            if reached(data):
                event.set()

    async def exits_in_time() -> bool:
        until = asyncio.get_running_loop().time() + setup
        while setup and not ready.is_set() and not child.exited:
            if asyncio.get_running_loop().time() >= until:
                return False
            await asyncio.sleep(_POLL_SECONDS)
        return await child.wait(deadline)

    tails = (_Tail(out, on_output), _Tail(err))
    stat = procfs.stat(process.pid)
    child = _Child(process, stat.ident if stat else ProcessId(process.pid, 0))
    try:
        stopper = asyncio.ensure_future(stop.wait())
        waiter = asyncio.ensure_future(exits_in_time())
        await asyncio.wait((stopper, waiter), return_when=asyncio.FIRST_COMPLETED)
        late = waiter.done() and not waiter.result()
        for task in (stopper, waiter):
            task.cancel()
        survivors = await child.end()
        with contextlib.suppress(TimeoutError):
            # its last output may still be in the pipe
            async with asyncio.timeout(0.0 if survivors else 1.0):
                for tail in tails:
                    await tail.closed.wait()
        kernel_waits = stuck.text(s for s in map(stuck.examine, survivors) if s is not None)
        return RunResult(process.poll(), tails[0].data, tails[1].data, late, kernel_waits, survivors)
    finally:
        if stdin_end >= 0:
            os.close(stdin_end)
        child.kill()
        child.close()
        _uncollected.append(process)
        collect()
        for tail in tails:
            tail.close()


def _start(
    argv: Sequence[str], env: Mapping[str, str], stdin: int, user: EngineUser | None
) -> tuple[subprocess.Popen[bytes], int, int]:
    """Start the process and return it with the read ends of its stdout and stderr."""
    out, out_end = os.pipe2(os.O_CLOEXEC)
    err, err_end = os.pipe2(os.O_CLOEXEC)
    try:
        process = subprocess.Popen(
            list(argv),
            env=dict(env),
            stdin=stdin,
            stdout=out_end,
            stderr=err_end,
            close_fds=True,
            start_new_session=True,
            cwd="/" if user else None,
            **popen_as(user),
        )
    except OSError:
        os.close(out)
        os.close(err)
        raise
    finally:
        os.close(out_end)
        os.close(err_end)
    return process, out, err


def collect() -> int:
    """Reap exited processes, and return how many remain."""
    _uncollected[:] = [process for process in _uncollected if process.poll() is None]
    return len(_uncollected)


class _Child:
    """The process, left unreaped until its group has had SIGKILL."""

    def __init__(self, process: subprocess.Popen[bytes], ident: ProcessId) -> None:
        self._process = process
        self._ident = ident
        self._killed = False
        self._ended = asyncio.Event()
        self._fd = pidfd_open(process.pid)
        asyncio.get_running_loop().add_reader(self._fd, self._on_exit)

    @property
    def exited(self) -> bool:
        return self._ended.is_set()

    def _on_exit(self) -> None:
        asyncio.get_running_loop().remove_reader(self._fd)  # it stays readable
        self._ended.set()

    async def wait(self, seconds: float) -> bool:
        """Wait up to `seconds` and return whether it exited."""
        try:
            async with asyncio.timeout(seconds):
                await self._ended.wait()
        except TimeoutError:
            return False
        return True

    async def end(self) -> tuple[ProcessId, ...]:
        """Terminate the process group and return the survivors."""
        if not self._ended.is_set():
            self._signal(signal.SIGTERM)
            await self.wait(TERM_WAIT)
        self.kill()
        loop = asyncio.get_running_loop()
        until = loop.time() + KILL_WAIT
        while survivors := await asyncio.to_thread(self._list_survivors):
            if loop.time() >= until:
                break
            await asyncio.sleep(_POLL_SECONDS)
        return survivors

    def kill(self) -> None:
        """Send SIGKILL to the group, at most once."""
        if not self._killed:
            self._killed = True
            self._signal(signal.SIGKILL)

    def close(self) -> None:
        asyncio.get_running_loop().remove_reader(self._fd)
        os.close(self._fd)

    def _signal(self, number: signal.Signals) -> None:
        if self._process.returncode is None:  # not reaped, so the group id is still ours
            with contextlib.suppress(ProcessLookupError, PermissionError):
                os.killpg(self._process.pid, number)

    def _list_survivors(self) -> tuple[ProcessId, ...]:
        members = procfs.members(procfs.snapshot(), self._ident)
        return tuple(member.ident for member in members if not member.has_exited)
