"""One short round of the soak, and a sabotaged gateway that must fail it."""

import os
import shlex
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = [pytest.mark.faults, pytest.mark.long, pytest.mark.timeout(1800)]

ROOT = Path(__file__).parents[2]
SABOTAGE = ROOT / "tests" / "support" / "fakes" / "sabotage.py"


def run_soak(folder, *arguments, **env):
    """Run what `make soak` runs; return its exit code and its log."""
    command = [sys.executable, "-m", "tests.soak.run", "--folder", str(folder), *arguments]
    with subprocess.Popen(command, cwd=ROOT, env=os.environ | env) as process:
        try:
            return process.wait(), (folder / "soak.log").read_text()
        finally:
            process.terminate()  # after a timeout, so that it stops its cluster


def test_soak_passes(tmp_path):
    code, log = run_soak(tmp_path, "--seed", "111", "--duration", "100", "--timers", "short")
    assert code == 0, log.partition("first problems:")[2]


def test_sabotaged_gateway_fails_the_soak(tmp_path):
    gateway = shlex.join([sys.executable, str(SABOTAGE), "replay-cut-off-by-one"])
    # Several workers would be new processes, without the sabotage.
    arguments = ("--seed", "2", "--duration", "60", "--timers", "short", "--workers", "1")
    code, log = run_soak(tmp_path, *arguments, INFCTL_GATEWAY_COMMAND=gateway)
    assert code == 1 and ": wrong: " in log
    assert "schedule:" in log and "FAILED: make soak ARGS='--seed 2 " in log
