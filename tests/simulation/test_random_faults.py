"""Fixed seeds of `make simulate`. Five consecutive ones have every kind of fault between them."""

import os
import re
import shlex
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = [pytest.mark.simulation, pytest.mark.timeout(3000)]

ROOT = Path(__file__).parents[2]
SABOTAGE = ROOT / "tests" / "support" / "fakes" / "sabotage.py"
SEEDS = [0, *range(2, 10), 1232, 77129]
REPEATED_SEED = 1


def simulate(*arguments, **env):
    """Run what `make simulate` runs."""
    command = [sys.executable, "-m", "tests.simulation.run", *map(str, arguments)]
    return subprocess.run(command, cwd=ROOT, env=os.environ | env, capture_output=True, text=True)


@pytest.mark.long
@pytest.mark.parametrize("seed", SEEDS)
def test_seed_passes(seed):
    result = simulate("--seed", seed)
    assert result.returncode == 0, result.stdout + result.stderr


def test_seed_repeats_exactly():
    first = simulate("--seed", REPEATED_SEED)
    assert first.returncode == 0, first.stdout + first.stderr
    assert re.fullmatch(rf"seed {REPEATED_SEED} passed, digest [0-9a-f]{{16}}", first.stdout.splitlines()[-1])
    assert simulate("--seed", REPEATED_SEED).stdout == first.stdout


@pytest.mark.long
def test_sabotaged_gateway_fails():
    gateway = shlex.join([sys.executable, str(SABOTAGE), "replay-cut-off-by-one"])
    result = simulate("--seed", REPEATED_SEED, "--seeds", 1, INFCTL_GATEWAY_COMMAND=gateway)
    assert result.returncode == 1 and ": wrong: " in result.stdout
    assert "PROBLEM" in result.stdout.partition("timeline:")[2]
    assert f"repeat it with: make simulate ARGS='--seed {REPEATED_SEED}'" in result.stdout
    assert result.stdout.splitlines()[-1].startswith(f"1 seeds, failed: {REPEATED_SEED},")
