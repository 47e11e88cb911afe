"""A private dev cluster, and helpers that run drills on it through the CLI."""

import json
import os
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from subprocess import PIPE
from typing import Any

INFCTL = [sys.executable, "-m", "infctl.cli.entry"]
CLEANUP_SECONDS = 90.0  # more than the timeouts with which a local cluster stops
ALLOW_DRILLS = "apiVersion: infctl/v1\nkind: Policy\nmetadata: {name: default}\nspec: {drills: {enabled: true}}\n"


class Dev:
    """`infctl(*words)` with a home below `folder`."""

    def __init__(self, folder: Path, **env: str) -> None:
        clean = {k: v for k, v in os.environ.items() if not k.startswith("INFCTL_")}
        homes = {"HOME": "", "XDG_STATE_HOME": "s", "XDG_CONFIG_HOME": "c", "TMPDIR": ""}
        self.env = {**clean, **{name: str(folder / where) for name, where in homes.items()}, **env}
        self.folder = folder

    def infctl(self, *arguments: str, timeout: float = 300.0) -> subprocess.CompletedProcess[str]:
        command = [*INFCTL, *arguments]
        with subprocess.Popen(command, stdout=PIPE, stderr=PIPE, text=True, env=self.env) as process:
            try:
                output, errors = process.communicate(timeout=timeout)
            except subprocess.TimeoutExpired:
                process.terminate()  # after SIGKILL, a drill's own cluster would keep running
                process.communicate(timeout=CLEANUP_SECONDS)
                raise
            finally:
                process.kill()
        return subprocess.CompletedProcess(command, process.returncode, output, errors)

    def drill(self, *arguments: str) -> tuple[int, dict[str, Any], str]:
        """Run a drill without its timing checks; return the exit code, the report and stderr."""
        done = self.infctl("drill", "run", *arguments, "--untimed", "-o", "json")
        assert done.stdout, done.stderr
        return done.returncode, json.loads(done.stdout), done.stderr


@contextmanager
def dev_cluster(folder: Path, *arguments: str, **env: str) -> Iterator[Dev]:
    """Start a dev cluster, stop it afterwards, and check that none of its processes is left."""
    dev = Dev(folder, **env)
    try:
        up = dev.infctl("dev", "up", *arguments)
        assert up.returncode == 0, up.stderr
        yield dev
    finally:
        down = dev.infctl("dev", "down")
    assert down.returncode == 0, down.stderr
    until = time.monotonic() + 30.0
    while (survivors := living(folder)) and time.monotonic() < until:
        time.sleep(0.1)
    assert survivors == []


def living(folder: Path) -> list[str]:
    """Processes that were started with the folder in their environment."""
    processes = []
    for entry in Path("/proc").iterdir():
        if entry.name.isdigit() and entry.name != str(os.getpid()):
            try:
                if str(folder) in (entry / "environ").read_text(errors="replace"):
                    processes.append((entry / "cmdline").read_text(errors="replace").replace("\0", " "))
            except OSError:
                continue
    return processes


def failed(report: dict[str, Any]) -> list[str]:
    """Return the failed checks, with what was observed."""
    broken = [check for check in report["status"]["checks"] if not check["holds"]]
    return [f"{c['name']}: {c['seen']} {c['detail']}" for c in broken]
