"""Every shipped drill passes on a fresh cluster. Only in virtual time does it check its timing too."""

import json

import pytest

from infctl.config.documents.drill import shipped
from tests.support.clusters.drills import Dev, failed, living
from tests.support.clusters.lenient_timers import is_simulated
from tests.support.store.valkey import need_server

pytestmark = [pytest.mark.faults, pytest.mark.timeout(1500)]

# A signal, a cut connection, and those that need what the simulation lacks. Each share has its own cluster.
REAL_SHARES = [
    ["freeze-rank", "burst", "disk-full", "gpu-lost"],
    ["cut-gateway-to-worker"],
    ["lose-request-store"],
]
LONG_SHARES = [["soak"], ["lose-etcd-member"]]
SIMULATED = [name for name in shipped() if not any(name in share for share in REAL_SHARES + LONG_SHARES)]
SHARES = [
    *REAL_SHARES,
    *(pytest.param(share, marks=pytest.mark.long) for share in LONG_SHARES),
    *(pytest.param([name], marks=pytest.mark.simulated) for name in SIMULATED),
]


@pytest.mark.parametrize("names", SHARES, ids=lambda names: names[0])
def test_shipped_drills_pass(tmp_path_factory: pytest.TempPathFactory, monkeypatch, names: list[str]) -> None:
    if names == ["lose-request-store"]:
        monkeypatch.setenv("PATH", str(need_server().parent), prepend=":")
    tmp_path = tmp_path_factory.mktemp("d")  # short, because the sockets for KV events are below it
    dev = Dev(tmp_path)
    timing = () if is_simulated() else ("--untimed",)  # other tests share the machine
    if is_simulated():
        monkeypatch.setattr("infctl.client.drill.target.ETCD_MEMBERS", 1)
    process = dev.infctl("drill", "run", *names, "--fresh", *timing, "--seed", "3", "-o", "json", timeout=1400)
    reports = {report["spec"]["drill"]: report for report in map(json.loads, process.stdout.splitlines())}
    failures = {name: failed(reports[name]) if name in reports else "no report" for name in names}
    assert not any(failures.values()), f"{failures}\n{process.stderr}"
    if "burst" in names:
        assert json.dumps(reports["burst"]).count("served, ahead of") == 2  # neither check was skipped
    assert process.returncode == 0, process.stderr
    assert living(tmp_path) == []


@pytest.mark.simulated
def test_frozen_rank_may_outlast_its_drill(tmp_path_factory, monkeypatch):
    """Its daemon waits that long if the engine takes minutes to start."""
    monkeypatch.setattr("infctl.client.drill.target.ETCD_MEMBERS", 1)
    monkeypatch.setattr("infctl.domain.group.heartbeat.MIN_STOPPED_SECONDS", 120)
    code, report, output = Dev(tmp_path_factory.mktemp("d")).drill("freeze-rank", "--fresh")
    assert (code, failed(report)) == (0, []), output
    assert "0 of 1 launches replaced" in json.dumps(report)
