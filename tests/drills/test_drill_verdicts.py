"""Drills can fail: each detects a sabotaged build that lacks a check or runs its steps in the wrong order."""

from __future__ import annotations

import shlex
import sys
from pathlib import Path

import pytest

from tests.support.clusters.drills import dev_cluster, failed

pytestmark = [pytest.mark.faults, pytest.mark.timeout(1200)]

FAKES = Path(__file__).parents[1] / "support" / "fakes"
GATEWAY = FAKES / "sabotage.py"
NODED = FAKES / "sabotage_noded.py"


@pytest.mark.parametrize("kind", ["epoch-check-off", "position-check-off"])
def test_a_gateway_without_a_fencing_check_fails_its_drill(tmp_path: Path, kind: str) -> None:
    command = shlex.join([sys.executable, str(GATEWAY), kind])
    with dev_cluster(tmp_path, INFCTL_GATEWAY_COMMAND=command) as dev:
        code, report, said = dev.drill("kill-rank")
    assert (code, report["status"]["verdict"]) == (1, "failed"), said
    # it is the answers that are wrong, after a real move
    assert report["status"]["moved"] > 0
    wrong = " ".join(failed(report))
    assert "uninterrupted run" in wrong or "lost or repeated" in wrong


def test_a_build_that_stops_workers_before_gateways_know_fails_its_drill(tmp_path: Path) -> None:
    with dev_cluster(tmp_path, INFCTL_NODED_COMMAND=shlex.join([sys.executable, str(NODED)])) as dev:
        code, report, said = dev.drill("rolling-restart")
    assert (code, report["status"]["verdict"]) == (1, "failed"), said
    assert "no stream migrates" in " ".join(failed(report)), said
