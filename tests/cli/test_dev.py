"""`infctl dev up` and `down`: idempotent, and stopping only their own processes, even after a daemon crash."""

import json
import os
import signal
import subprocess
import sys
import urllib.request
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.clusters.drills import living
from tests.support.processes.command import Run

pytestmark = [pytest.mark.faults, pytest.mark.timeout(240)]


@pytest.fixture
def dev(tmp_path: Path) -> Iterator[Run]:
    clean = {k: v for k, v in os.environ.items() if not k.startswith("INFCTL_")}
    home = {"HOME": str(tmp_path), "XDG_STATE_HOME": str(tmp_path / "s"), "XDG_CONFIG_HOME": str(tmp_path / "c")}

    def run(*words: str, stdin: str = "", **env: str) -> subprocess.CompletedProcess[str]:
        argv = [sys.executable, "-m", "infctl.cli.entry", *words]
        return subprocess.run(
            argv, capture_output=True, text=True, timeout=120, env={**clean, **home, **env}, input=stdin
        )

    yield run
    run("dev", "down")
    assert living(tmp_path) == []


def pids(dev: Run) -> dict[str, int]:
    pids_by_name = {}
    for line in dev("dev", "status").stdout.splitlines():
        words = line.split()
        if words[1] == "pid":
            pids_by_name[words[0]] = int(words[2])
    return pids_by_name


def test_up_is_idempotent_and_down_cleans_up(dev: Run, tmp_path: Path) -> None:
    assert dev("dev", "status").returncode == 1
    up = dev("dev", "up")
    assert up.returncode == 0, up.stderr
    assert "simulated" in up.stderr
    gateway = up.stdout.split()[1]
    body = json.dumps({"model": "demo", "prompt": "The", "max_tokens": 3}).encode()
    with urllib.request.urlopen(f"{gateway}/v1/completions", body, timeout=30) as response:
        assert json.load(response)["usage"]["completion_tokens"] == 3
    # the context that it wrote is enough for every other command
    groups = json.loads(dev("get", "groups", "-o", "json").stdout)["items"]
    assert [(g["metadata"]["name"], g["status"]["phase"]) for g in groups] == [("a", "Ready"), ("b", "Ready")]
    before = pids(dev)
    assert set(before) == {"etcd", "noded", "gateway"}
    second_up = dev("dev", "up")
    assert second_up.returncode == 0, second_up.stderr
    assert pids(dev) == before
    other = dev("dev", "up", "--engine", "sglang", XDG_CACHE_HOME=str(tmp_path / "empty"))
    assert other.returncode in (2, 6)
    # a daemon that was killed leaves its engines alone; down finds them all the same
    states = (tmp_path / "s" / "infctl" / "dev" / "node" / "groups").glob("*.json")
    containers = [json.loads(state.read_text())["container"].partition(":")[2] for state in states]
    os.kill(before["noded"], signal.SIGKILL)
    down = dev("dev", "down")
    assert down.returncode == 0, down.stderr
    assert "gateway, etcd, 8 engine processes" in down.stdout
    assert living(tmp_path) == []
    assert len(containers) == 2 and not any(
        Path(container).exists() for container in containers if container.startswith("/")
    )
    assert dev("dev", "down").stdout == "nothing was running\n"
    assert dev("get", "groups").returncode == 2  # the context is gone


def test_down_ignores_a_reused_pid(dev: Run, tmp_path: Path) -> None:
    bystander = subprocess.Popen(["sleep", "60"])
    try:
        folder = tmp_path / "s" / "infctl" / "dev"
        folder.mkdir(parents=True)
        boot = Path("/proc/sys/kernel/random/boot_id").read_text().strip()
        entries = [{"name": n, "pid": bystander.pid, "start": 1, "boot": boot} for n in ("noded", "gateway")]
        (folder / "processes.json").write_text(json.dumps(entries))
        state = {"group": "a", "boot_id": boot, "processes": [{"pid": bystander.pid, "start": 1, "title": ""}]}
        (folder / "node/groups").mkdir(parents=True)
        (folder / "node/groups/a.json").write_text(json.dumps(state))
        assert dev("dev", "down").stdout == "nothing was running\n"
        assert bystander.poll() is None
    finally:
        bystander.kill()
        bystander.wait(10)
