"""Drills on a cluster that is already running."""

import json
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.clusters.drills import ALLOW_DRILLS, Dev, dev_cluster, failed

pytestmark = [pytest.mark.faults, pytest.mark.timeout(1200)]


@pytest.fixture(scope="module")
def dev(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Dev]:
    with dev_cluster(tmp_path_factory.mktemp("dev"), "--gateways", "2") as dev:
        yield dev


def test_a_remote_cluster_is_drilled_only_if_its_policy_allows_it(dev: Dev, tmp_path: Path) -> None:
    endpoints = json.loads((dev.folder / "s/infctl/dev/cluster.json").read_text())["endpoints"]
    other = Dev(tmp_path, INFCTL_ENDPOINTS=",".join(endpoints))
    refused = other.infctl("drill", "run", "kill-rank", "--yes")
    assert (refused.returncode, "DrillsNotAllowed" in refused.stderr) == (6, True), refused.stderr
    policy = tmp_path / "policy.yaml"
    policy.write_text(ALLOW_DRILLS)
    assert other.infctl("apply", "-f", str(policy), "--yes").returncode == 0
    unconfirmed = other.infctl("drill", "run", "kill-rank")
    assert (unconfirmed.returncode, "NeedsYes" in unconfirmed.stderr) == (2, True), unconfirmed.stderr
    _, report, output = other.drill("kill-rank", "--yes")
    assert report["status"]["verdict"] != "stopped", output
    assert failed(report) == [], output


def test_a_drill_passes_on_a_dev_cluster(dev: Dev) -> None:
    _, report, output = dev.drill("kill-gateway")
    assert report["status"]["verdict"] != "stopped", output
    assert failed(report) == [], output
