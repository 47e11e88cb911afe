"""`infctl dev up --etcd 3` survives the loss of a member, and `dev down` leaves no process behind."""

import os
import signal
import subprocess
import sys
import tomllib
from collections.abc import Iterator
from pathlib import Path

import pytest

from infctl.adapters.etcd_server import start_ticks
from tests.support.processes.command import Run

pytestmark = [pytest.mark.faults, pytest.mark.timeout(240)]


@pytest.fixture
def dev(tmp_path: Path) -> Iterator[Run]:
    clean = {k: v for k, v in os.environ.items() if not k.startswith("INFCTL_")}
    home = {"HOME": str(tmp_path), "XDG_STATE_HOME": str(tmp_path / "s"), "XDG_CONFIG_HOME": str(tmp_path / "c")}

    def run(*args: str, stdin: str = "", **env: str) -> subprocess.CompletedProcess[str]:
        argv = [sys.executable, "-m", "infctl.cli.entry", *args]
        return subprocess.run(
            argv, capture_output=True, text=True, timeout=90, env={**clean, **home, **env}, input=stdin
        )

    yield run
    run("dev", "down")


def read_status(dev: Run) -> dict[str, list[str]]:
    """The words of each line of `dev status`, by name."""
    return {line.split()[0]: line.split()[1:] for line in dev("dev", "status").stdout.splitlines()}


def arguments(pid: str) -> list[str]:
    return Path(f"/proc/{pid}/cmdline").read_text().split("\0")


def test_dev_cluster_survives_and_restarts_a_member(dev: Run, tmp_path: Path) -> None:
    up = dev("dev", "up", "--etcd", "3")
    assert up.returncode == 0, up.stderr
    before = read_status(dev)
    names = [f"etcd-{n}" for n in (1, 2, 3)]
    assert list(before) == [*names, "noded", "gateway"]
    endpoints = [before[name][2] for name in names]
    context = tomllib.loads((tmp_path / "c" / "infctl" / "config.toml").read_text())["contexts"]["dev"]
    assert context["endpoints"] == endpoints
    for name in ("noded", "gateway"):
        argv = arguments(before[name][1])
        assert argv[argv.index("--endpoints") + 1] == ",".join(endpoints)

    os.kill(int(before["etcd-1"][1]), signal.SIGKILL)
    assert dev("get", "groups").returncode == 0, "the command line asks the next member"
    status = dev("dev", "status")
    assert status.returncode == 1 and "etcd-1   not running" in status.stdout
    again = dev("dev", "up")  # without saying how many
    assert again.returncode == 0, again.stderr
    after = read_status(dev)
    assert [after[name][2] for name in names] == endpoints and after["etcd-1"][1] != before["etcd-1"][1]
    assert all(after[name] == before[name] for name in (*names[1:], "noded", "gateway"))

    other = dev("dev", "up", "--etcd", "1")
    assert other.returncode == 6 and "OtherEtcd" in other.stderr
    assert dev("dev", "up", "--etcd", "2").returncode == 2
    down = dev("dev", "down")
    assert down.returncode == 0 and "etcd-1, etcd-2, etcd-3, 8 engine processes" in down.stdout, down.stderr
    assert [start_ticks(int(columns[1])) for columns in after.values()] == [None] * 5
    assert [columns[0] for columns in read_status(dev).values()] == ["not"] * 5
