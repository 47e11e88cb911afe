"""Two minutes of the soak, and a sabotaged gateway that must fail it."""

import shlex
import sys
from pathlib import Path

import pytest

from infctl.client.local.plan import Engine
from tests.soak.run import DEFAULT_SECONDS, run_soak

pytestmark = [pytest.mark.faults, pytest.mark.timeout(1800)]

SABOTAGE = Path(__file__).parents[1] / "support" / "fakes" / "sabotage.py"


async def test_soak_passes(tmp_path):
    assert await run_soak(tmp_path, seed=1, duration=DEFAULT_SECONDS, engine=Engine.SIM) == []


@pytest.mark.long
async def test_sabotaged_gateway_fails_the_soak(tmp_path, monkeypatch):
    monkeypatch.setenv("INFCTL_GATEWAY_COMMAND", shlex.join([sys.executable, str(SABOTAGE), "replay-cut-off-by-one"]))
    problems = await run_soak(tmp_path, seed=2, duration=40, engine=Engine.SIM)
    assert any(": wrong: " in problem for problem in problems)
    log = (tmp_path / "soak.log").read_text()
    assert "schedule:" in log and "FAILED: make soak ARGS='--seed 2 " in log
