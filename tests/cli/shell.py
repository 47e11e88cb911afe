"""Runs `infctl` with pipes or on a terminal, and captures what a user would see."""

import os
import pty
import select
import subprocess
import sys
import termios
import time
from dataclasses import dataclass
from pathlib import Path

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
