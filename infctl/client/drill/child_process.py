"""A child process controlled through JSON lines. It exits when its stdin closes."""

import asyncio
import contextlib
import json
import subprocess
import sys
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Any

from infctl.domain.errors import InfctlError

MAX_LINE = 1 << 22


def emit(**fields: Any) -> None:
    """Send a line from the child to its parent."""
    sys.stdout.write(json.dumps(fields) + "\n")
    sys.stdout.flush()


class ChildProcess:
    """A running child. `ended` is set when its output closes."""

    def __init__(self, name: str, process: asyncio.subprocess.Process) -> None:
        self._name = name
        self._process = process
        self._stderr = b""
        self.ended = asyncio.Event()

    def send(self, **fields: Any) -> None:
        assert self._process.stdin is not None
        if not self._process.stdin.is_closing():
            self._process.stdin.write(json.dumps(fields).encode() + b"\n")

    async def read_lines(self, on_message: Callable[[dict[str, Any]], None]) -> None:
        """Pass each output line to `on_message` until the output closes."""
        assert self._process.stdout is not None and self._process.stderr is not None
        stderr_task = asyncio.create_task(self._process.stderr.read())
        try:
            async for line in self._process.stdout:
                on_message(json.loads(line))
            self._stderr = await stderr_task
        finally:
            stderr_task.cancel()
            self.ended.set()

    async def until(self, event: asyncio.Event, seconds: float, failure: str, reason: str = "DrillFailed") -> None:
        """Wait for `event`. Raises InfctlError if the child exits first or on a timeout."""
        waiting = [asyncio.create_task(awaited.wait()) for awaited in (event, self.ended)]
        try:
            await asyncio.wait(waiting, timeout=seconds, return_when=asyncio.FIRST_COMPLETED)
        finally:
            for task in waiting:
                task.cancel()
        if event.is_set():
            return
        stderr = self._stderr.decode(errors="replace").strip()[-1000:]
        cause = (
            f"{self._name} exited: {stderr or 'no output'}" if self.ended.is_set() else f"timed out after {seconds:g} s"
        )
        raise InfctlError(f"{failure}: {cause}", reason=reason)


@asynccontextmanager
async def run_child(
    name: str, module: str, on_message: Callable[[dict[str, Any]], None], exit_timeout: float
) -> AsyncIterator[ChildProcess]:
    """Run a module as a child. On exit, close its stdin and kill it after `exit_timeout` seconds."""
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-m", module),
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        limit=MAX_LINE,
        start_new_session=True,  # the parent handles Ctrl-C
    )
    child = ChildProcess(name, process)
    reader_task = asyncio.create_task(child.read_lines(on_message))
    try:
        yield child
    finally:
        assert process.stdin is not None
        process.stdin.close()
        try:
            await asyncio.wait({reader_task}, timeout=exit_timeout)
        finally:
            reader_task.cancel()
            await asyncio.gather(reader_task, return_exceptions=True)
            if process.returncode is None:
                with contextlib.suppress(TimeoutError):
                    await asyncio.wait_for(process.wait(), 1.0)
            if process.returncode is None:
                with contextlib.suppress(ProcessLookupError):
                    process.kill()
                await process.wait()
