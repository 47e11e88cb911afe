"""Drills can fail: each detects a sabotaged build that lacks a check or runs its steps in the wrong order."""

import shlex
import sys
from pathlib import Path

import pytest

from tests.support.clusters.drills import dev_cluster, failed

pytestmark = [pytest.mark.faults, pytest.mark.simulated, pytest.mark.timeout(1200)]

FAKES = Path(__file__).parents[1] / "support" / "fakes"
GATEWAY = FAKES / "sabotage.py"
NODED = FAKES / "sabotage_noded.py"


@pytest.mark.parametrize("kind", ["epoch-check-off", "position-check-off"])
def test_a_gateway_without_a_fencing_check_fails_its_drill(tmp_path: Path, kind: str) -> None:
    command = shlex.join([sys.executable, str(GATEWAY), kind])
    with dev_cluster(tmp_path, INFCTL_GATEWAY_COMMAND=command) as dev:
        code, report, output = dev.drill("kill-rank")
    assert (code, report["status"]["verdict"]) == (1, "failed"), output
    # it is the answers that are wrong, after a real move
    assert report["status"]["moved"] > 0
    failures = " ".join(failed(report))
    assert "uninterrupted run" in failures or "lost or repeated" in failures


def test_stop_before_unrouting_fails_its_drill(tmp_path: Path) -> None:
    with dev_cluster(tmp_path, INFCTL_NODED_COMMAND=shlex.join([sys.executable, str(NODED)])) as dev:
        code, report, output = dev.drill("rolling-restart")
    assert (code, report["status"]["verdict"]) == (1, "failed"), output
    assert "no stream migrates" in " ".join(failed(report)), output
