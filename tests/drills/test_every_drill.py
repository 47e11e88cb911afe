"""Every shipped drill passes on a fresh cluster. Timing checks are off, because other tests share the machine."""

from __future__ import annotations

import json

import pytest

from infctl.config.documents.drill import shipped
from tests.support.clusters.drills import Dev, failed, living
from tests.support.store.valkey import need_server

pytestmark = [pytest.mark.faults, pytest.mark.timeout(1500)]

# Other drills or tests in CI inject the same kinds of fault.
_VARIANTS = ["kill-rank", "kill-idle-worker", "kill-gateway", "two-at-once", "parity"]
_CONTROL_VARIANTS = ["freeze-etcd", "daemon-killed", "lose-etcd-member"]
_WIRED_VARIANTS = ["cut-gateway-from-etcd", "cut-worker-to-gateway"]
# Each share has its own cluster. The longest comes first.
_SPECIAL = {name for name, d in shipped().items() if d.wired or d.replicated or d.kv_store or d.paired}
_PLAIN = [
    name
    for name in shipped()
    if name not in {*_SPECIAL, *_VARIANTS, *_CONTROL_VARIANTS, "soak", "lose-request-store", "kill-only-replica"}
]
SHARES = [
    pytest.param(["soak"], marks=pytest.mark.long),
    pytest.param(["replace-lost-node"], marks=pytest.mark.long),  # a node counts as lost after a minute
    pytest.param(_VARIANTS, marks=pytest.mark.long),
    pytest.param(_CONTROL_VARIANTS, marks=pytest.mark.long),
    pytest.param(_WIRED_VARIANTS, marks=pytest.mark.long),
    [name for name, drill in shipped().items() if drill.wired and name not in _WIRED_VARIANTS],
    [name for name, drill in shipped().items() if drill.replicated and name != "replace-lost-node"],
    *(_PLAIN[n::2] for n in range(2)),
    ["kill-only-replica"],
    [name for name, drill in shipped().items() if drill.paired],
    ["lose-kv-store"],
    ["lose-request-store"],
]


@pytest.mark.parametrize("names", SHARES, ids=lambda names: names[0])
def test_shipped_drills_pass(tmp_path_factory: pytest.TempPathFactory, monkeypatch, names: list[str]) -> None:
    if names == ["lose-request-store"]:
        monkeypatch.setenv("PATH", str(need_server().parent), prepend=":")
    tmp_path = tmp_path_factory.mktemp("d")  # short, because the sockets for KV events are below it
    dev = Dev(tmp_path)
    process = dev.infctl("drill", "run", *names, "--fresh", "--untimed", "--seed", "3", "-o", "json", timeout=1400)
    reports = {report["spec"]["drill"]: report for report in map(json.loads, process.stdout.splitlines())}
    failures = {name: failed(reports[name]) if name in reports else "no report" for name in names}
    assert not any(failures.values()), f"{failures}\n{process.stderr}"
    if "burst" in names:
        assert json.dumps(reports["burst"]).count("served, ahead of") == 2  # neither check was skipped
    assert process.returncode == 0, process.stderr
    assert living(tmp_path) == []
