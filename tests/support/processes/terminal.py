"""Run a command on its own terminal, type into it, and read its output and exit code."""

import contextlib
import os
import pty
import select
import signal
import subprocess
import time
from collections.abc import Sequence

from tests.support.processes.command import DEFAULT_SIGINT


class Terminal:
    """One process with a terminal as stdin and stderr; stdout is a pipe (`out`). Ended with the `with` block."""

    def __init__(self, argv: Sequence[str], env: dict[str, str]) -> None:
        self._master_fd, child_fd = pty.openpty()
        self._process = subprocess.Popen(
            [*DEFAULT_SIGINT, *argv],
            stdin=child_fd,
            stdout=subprocess.PIPE,
            stderr=child_fd,
            env=env,
            start_new_session=True,
        )
        os.close(child_fd)
        self.seen = ""

    def __enter__(self) -> Terminal:
        return self

    def __exit__(self, *_: object) -> None:
        with contextlib.suppress(ProcessLookupError):
            self._process.kill()
        self._process.communicate()
        os.close(self._master_fd)

    def answer(self, question: str, line: str) -> None:
        """Type `line` once `question` is there."""
        self.wait_for(question)
        os.write(self._master_fd, f"{line}\n".encode())

    def wait_for(self, question: str, timeout: float = 30.0) -> None:
        until = time.monotonic() + timeout
        while question not in self.seen:
            seconds_left = until - time.monotonic()
            assert seconds_left > 0, f"{question!r} did not come; the terminal shows {self.seen!r}"
            if select.select([self._master_fd], [], [], seconds_left)[0]:
                self.seen += os.read(self._master_fd, 65536).decode(errors="replace")

    def signal(self, number: signal.Signals) -> None:
        self._process.send_signal(number)

    def end(self, timeout: float = 30.0) -> tuple[int, str]:
        """Exit code and stdout."""
        out, _ = self._process.communicate(timeout=timeout)
        with contextlib.suppress(OSError):  # once all of it is read: nobody has the other end any more
            while select.select([self._master_fd], [], [], 1.0)[0]:
                self.seen += os.read(self._master_fd, 65536).decode(errors="replace")
        return self._process.returncode, out.decode()
