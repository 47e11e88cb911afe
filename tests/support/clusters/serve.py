"""Runs `infctl serve` and other commands as a user does, with state and contexts in a folder of their own."""

import contextlib
import json
import os
import re
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import psutil

from infctl.client.local.ranks import tree

INFCTL = (sys.executable, "-m", "infctl.cli.entry")


class Home:
    """One user's machine. `url` and `model` are set by `serving`."""

    def __init__(self, folder: Path, **env: str) -> None:
        self.folder = folder
        self.env = {name: value for name, value in os.environ.items() if not name.startswith("INFCTL_")}
        self.env |= {"XDG_STATE_HOME": str(folder / "state"), "XDG_CONFIG_HOME": str(folder / "config"), **env}
        self.url = self.model = ""
        self.launcher: tuple[str, ...] = ()  # a command that runs every other, such as nsenter

    def run(self, *arguments: str, stdin: str = "", **env: str) -> subprocess.CompletedProcess[str]:
        argv = [*self.launcher, *INFCTL, *arguments]
        env = self.env | env
        return subprocess.run(argv, capture_output=True, text=True, timeout=1200, env=env, input=stdin, cwd=self.folder)

    def infctl(self, *arguments: str, stdin: str = "", **env: str) -> str:
        """Run a command that must succeed, and return its output."""
        done = self.run(*arguments, stdin=stdin, **env)
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    def groups(self) -> dict[str, dict]:
        """Return each group's status by name."""
        items = json.loads(self.infctl("get", "groups", "-o", "json"))["items"]
        return {item["metadata"]["name"]: item["status"] for item in items}

    def wait_ready(self, timeout: float = 600) -> dict[str, dict]:
        """Wait until every group is ready, and return their statuses."""
        deadline = time.monotonic() + timeout
        while True:
            groups = self.groups()
            if all(status["ready"] for status in groups.values()):
                return groups
            assert time.monotonic() < deadline, groups
            time.sleep(0.5)

    def scheduler(self, group: str) -> psutil.Process:
        """Return a group's first rank, to `kill()` later."""
        return tree(self.groups()[group]["pid"]).ranks[0][0]

    def processes(self) -> list[psutil.Process]:
        """Return the living processes that work in this folder or below it."""
        processes = []
        for process in psutil.process_iter():
            with contextlib.suppress(psutil.Error):
                if Path(process.cwd()).is_relative_to(self.folder) and process.status() != psutil.STATUS_ZOMBIE:
                    processes.append(process)
        return processes


@contextlib.contextmanager
def serving(home: Home, *arguments: str) -> Iterator[subprocess.CompletedProcess[str]]:
    """Run `infctl serve --detach` on a free port until the block ends."""
    try:
        done = home.run("serve", *arguments, "--port", "0", "--detach")
        assert done.returncode == 0, done.stderr
        home.model, home.url = re.search(r"serving (.+) at (\S+)", done.stdout).groups()
        yield done
    finally:
        home.infctl("serve", "--stop")
