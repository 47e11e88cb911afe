"""Passes a spawn request to `enter.py` and waits until the engine is executed.

The request holds the engine's environment, so it is a private, short-lived file that is always removed.
"""

import asyncio
import contextlib
import os
import secrets
import sys
from pathlib import Path
from types import TracebackType

from infctl.domain.errors import StartFailed
from infctl_daemon.proc import enter
from infctl_daemon.proc.container import SpawnRequest

DEADLINE = 20.0  # for the interpreter to start: normally 15 ms, but seconds on a swapping host
FOLDER = "orders"  # in the daemon's run folder


def remove_files(run_dir: Path, launch: str) -> None:
    """Remove what a daemon left that was killed while it started the launch."""
    for path in (run_dir / FOLDER).glob(f"{launch}.*"):
        path.unlink(missing_ok=True)


class ExecRequest:
    """A context manager for one request. Start `argv` with a minimal environment."""

    def __init__(self, folder: Path, request: SpawnRequest, procs: str = "") -> None:
        """Write the request file. Raises OSError or ValueError."""
        folder.mkdir(parents=True, exist_ok=True, mode=0o700)
        self._path = folder / f"{request.launch}.{secrets.token_hex(4)}.order"
        self._gate = self._path.with_suffix(".gate")
        ids = " ".join(map(str, (request.user.uid, request.user.gid, *request.user.groups))) if request.user else ""
        data = enter.encode(
            str(self._gate), str(request.log), procs, ids, str(request.cwd), list(request.argv), dict(request.env)
        )
        try:
            os.mkfifo(self._gate, 0o600)
            self._fd = os.open(self._gate, os.O_RDONLY | os.O_NONBLOCK | os.O_CLOEXEC)
            fd = os.open(self._path, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)
            with os.fdopen(fd, "wb") as file:
                file.write(data)
        except OSError:
            self._unlink()
            raise
        self.argv = [sys.executable, "-I", "-S", enter.__file__, str(self._path)]

    def _unlink(self) -> None:
        for path in (self._path, self._gate):
            with contextlib.suppress(OSError):
                path.unlink()

    def __enter__(self) -> ExecRequest:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, value: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._unlink()
        os.close(self._fd)

    async def wait_for_exec(self, deadline: float = DEADLINE) -> None:
        """Wait until the engine has been executed. Raises StartFailed."""
        loop = asyncio.get_running_loop()
        exec_error: asyncio.Future[str] = loop.create_future()

        def on_readable() -> None:
            if not exec_error.done():
                try:
                    exec_error.set_result(os.read(self._fd, 4096).decode(errors="replace"))
                except BlockingIOError:
                    return

        loop.add_reader(self._fd, on_readable)
        try:
            async with asyncio.timeout(deadline):
                reason = await exec_error
        except TimeoutError:
            raise StartFailed(f"the engine's program was not executed within {deadline:.0f} s") from None
        finally:
            loop.remove_reader(self._fd)
        if reason:
            raise StartFailed(f"cannot be started: {reason}")
