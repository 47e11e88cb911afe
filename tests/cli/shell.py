"""Runs `infctl` with pipes or on a terminal, and captures what a user would see."""

import asyncio
import os
import pty
import select
import subprocess
import sys
import termios
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path

from tests.support.processes.command import DEFAULT_SIGINT

INFCTL = (sys.executable, "-m", "infctl.cli.entry")
COLUMNS = 240  # wide enough that longer names on another machine wrap no line
TIMEOUT = 120
_END = b"\0end\0"


@dataclass(frozen=True)
class CommandOutput:
    """A command's exit code and output. On a terminal, all output is in `out`."""

    code: int
    out: str
    err: str = ""


@dataclass(frozen=True)
class Shell:
    """Runs commands in `folder`, with `env` as their whole environment."""

    folder: Path
    env: dict[str, str]

    def run(self, *words):
        process = subprocess.run(
            [*INFCTL, *words], input="", capture_output=True, text=True, timeout=TIMEOUT, cwd=self.folder, env=self.env
        )
        return CommandOutput(process.returncode, process.stdout, process.stderr)

    def on_terminal(self, *words, typed=""):
        """Run on a terminal where `typed` is already queued, without echo."""
        master, slave = pty.openpty()
        termios.tcsetwinsize(slave, (40, COLUMNS))
        modes = termios.tcgetattr(slave)
        modes[3] &= ~termios.ECHO
        termios.tcsetattr(slave, termios.TCSANOW, modes)
        os.write(master, typed.encode())
        streams = dict.fromkeys(("stdin", "stdout", "stderr"), slave)
        process = subprocess.Popen([*INFCTL, *words], cwd=self.folder, env=self.env, start_new_session=True, **streams)
        try:
            output = b""
            deadline = time.monotonic() + TIMEOUT
            while not output.endswith(_END):
                assert time.monotonic() < deadline, f"infctl {' '.join(words)} did not exit; it shows {output!r}"
                if select.select([master], [], [], 0.02)[0]:
                    output += os.read(master, 65536)
                elif process.returncode is None and process.poll() is not None:
                    os.write(slave, _END)  # the kernel may deliver the last output after the exit code
            return CommandOutput(process.returncode, output.removesuffix(_END).decode().replace("\r\n", "\n"))
        finally:
            process.kill()
            process.wait()
            os.close(master)
            os.close(slave)


def doctor(*words: str, **env: str) -> subprocess.CompletedProcess[str]:
    clean = {k: v for k, v in os.environ.items() if not k.startswith("INFCTL_")}
    argv = [sys.executable, "-m", "infctl.cli.entry", "node", "doctor", *words]
    return subprocess.run(argv, capture_output=True, text=True, timeout=50, env={**clean, **env})


@asynccontextmanager
async def infctl(endpoint: str, cluster_name: str, *words: str) -> AsyncIterator[asyncio.subprocess.Process]:
    """The command while it runs, ended when the context is left."""
    env = {k: v for k, v in os.environ.items() if not k.startswith("INFCTL_")}
    env |= {"INFCTL_ENDPOINTS": endpoint, "INFCTL_CLUSTER": cluster_name, "TZ": "UTC"}
    process = await asyncio.create_subprocess_exec(
        *(*DEFAULT_SIGINT, sys.executable, "-m", "infctl.cli.entry", *words),
        stdout=asyncio.subprocess.PIPE, stderr=asyncio.subprocess.PIPE, env=env,
    )  # fmt: skip
    try:
        yield process
    finally:
        if process.returncode is None:
            process.kill()
            await process.communicate()


async def line(process: asyncio.subprocess.Process) -> str:
    """The next one it prints. A command that ended instead fails the test with what it said."""
    assert process.stdout is not None
    async with asyncio.timeout(60):
        if raw := await process.stdout.readline():
            return raw.decode().rstrip("\n")
        _, err = await process.communicate()
    raise AssertionError(f"it ended with {process.returncode}: {err.decode()}")
