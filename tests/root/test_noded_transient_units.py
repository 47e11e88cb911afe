"""Under systemd every launch is a transient unit: it outlives its daemon, keeps its exit status, and leaves nothing."""

import json
import re
import sys
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from infctl_daemon.proc.state_file import StateFile
from tests.support.clusters.noded import Cluster, Noded, model, until
from tests.support.processes.container_cases import PIDFD_HAS_EXIT_STATUS
from tests.support.processes.real_systemd import PROJECT, RealSystemd
from tests.support.store.etcd import BINARIES, live_etcd, store_on

pytestmark = [pytest.mark.root]
DAEMON = "infctl-noded.service"
INSIDE = "/srv/shared/noded"


class InsideNoded(Noded):
    """The daemon runs inside; its files are seen from both sides, pids are those inside."""

    def __init__(self, systemd: RealSystemd, endpoint: str) -> None:
        super().__init__(systemd.shared / "noded", endpoint)
        self.systemd = systemd

    def start(self, *, stop_groups: bool = False, crash_at: str = "") -> None:
        self.folder.mkdir(exist_ok=True)
        config = {"apiVersion": "infctl/v1", "kind": "NodeConfig", "limits": self.limits}
        (self.folder / "node.yaml").write_text(json.dumps(config))
        argv = [sys.executable, "-m", "infctl_daemon.node.main", "--config", f"{INSIDE}/node.yaml", "--node", self.node]
        argv += ["--endpoints", self.endpoint, "--state-dir", f"{INSIDE}/state", "--run-dir", "/run/infctl/node"]
        properties = ["Type=notify", "NotifyAccess=main", f"StandardError=append:{INSIDE}/noded.log"]
        flags = [f"--property={p}" for p in properties]
        self.systemd.run("systemd-run", "--quiet", "--collect", f"--unit={DAEMON}", *flags, "--", *argv)

    async def close(self) -> None:
        self.systemd.run("systemctl", "kill", "--signal=KILL", DAEMON, check=False)
        for unit in engines(self.systemd):
            self.systemd.run("systemctl", "stop", unit, check=False)
            self.systemd.run("systemctl", "reset-failed", unit, check=False)


def engines(systemd: RealSystemd) -> list[str]:
    """The transient units of launches that systemd knows, failed ones too."""
    out = systemd.run("systemctl", "list-units", "--all", "--plain", "--no-legend", "infctl-a-*").stdout
    return [line.split()[0] for line in out.splitlines()]


@pytest.fixture
async def cluster(systemd: RealSystemd, tmp_path: Path) -> AsyncIterator[Cluster]:
    async with live_etcd(BINARIES[0], tmp_path / "etcd") as etcd, store_on(etcd.endpoint) as store:
        model(systemd.shared / "model")
        noded = InsideNoded(systemd, etcd.endpoint)
        try:
            noded.start()
            yield Cluster(etcd, store, noded, Path("/srv/shared/model"))
        finally:
            await noded.close()


async def test_engine_unit_outlives_daemon(systemd: RealSystemd, cluster: Cluster) -> None:
    await cluster.apply(cluster.spec(env={"PYTHONPATH": f"{PROJECT}:{PROJECT / 'daemon'}"}))
    first = await cluster.ready()
    (unit,) = engines(systemd)
    assert re.fullmatch(rf"infctl-{first.launch}\.[0-9a-f]{{8}}\.service", unit)
    state = StateFile(systemd.shared / "noded" / "state").read("a")
    assert state.container == f"systemd:{unit}"
    properties = systemd.show(unit)
    assert (properties["Slice"], properties["MainPID"]) == ("infctl.slice", str(state.processes[0].pid))
    members = systemd.pids(unit)
    assert len(members) >= 4

    # the daemon is stopped, then killed: its engine does not notice
    for command in (("systemctl", "stop", DAEMON), ("systemctl", "kill", "--signal=KILL", DAEMON)):
        systemd.run(*command)
        systemd.until(DAEMON, lambda s: s["ActiveState"] in ("inactive", "failed"), "the daemon is gone")
        assert systemd.pids(unit) == members
        systemd.run("systemctl", "reset-failed", DAEMON, check=False)
        cluster.noded.start()
        await until(lambda: _is_adopted(cluster, first.launch), 30.0, "the launch is taken over")
        assert systemd.show(unit)["MainPID"] == properties["MainPID"]

    # it ends while no daemon is there: what systemd keeps of it is removed by the next one
    systemd.run("systemctl", "kill", "--signal=KILL", DAEMON)
    systemd.until(DAEMON, lambda s: s["ActiveState"] in ("inactive", "failed"), "the daemon is gone")
    systemd.run("sh", "-c", f"kill -SEGV {properties['MainPID']}")
    ended = systemd.until(unit, lambda s: s["ActiveState"] == "failed", "the engine has ended")
    assert (ended["Result"], ended["ExecMainStatus"]) == (
        "core-dump" if ended["ExecMainCode"] == "3" else "signal",
        "11",
    )
    systemd.run("systemctl", "reset-failed", DAEMON, check=False)
    cluster.noded.start()
    fault = await cluster.fault(first.launch)
    assert "exited while the daemon was down: signal 11" in fault.evidence
    second = await cluster.ready(not_launch=first.launch, seconds=40.0)
    assert engines(systemd) == [unit.replace(first.launch, second.launch)]

    # and while one is
    pid = systemd.show(engines(systemd)[0])["MainPID"]
    systemd.run("sh", "-c", f"kill -KILL {pid}")
    fault = await cluster.fault(second.launch)
    assert ("signal 9" if PIDFD_HAS_EXIT_STATUS else f"(pid {pid}) ended") in fault.evidence
    third = await cluster.ready(not_launch=second.launch, seconds=40.0)
    assert engines(systemd) == [unit.replace(first.launch, third.launch)]


async def _is_adopted(cluster: Cluster, launch: str) -> bool | None:
    status = await cluster.status(phase="ready")
    endpoint = await cluster.endpoint()
    return (status.launch == launch and endpoint is not None and endpoint.launch == launch) or None
