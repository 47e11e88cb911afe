"""A dev cluster's gateway is restarted on another port if its port is taken during start-up."""

from pathlib import Path

import pytest

from infctl.client.local.cluster import LocalCluster
from infctl.client.local.plan import Layout
from infctl.domain.errors import StartFailed

TAKEN = "error: --listen 127.0.0.1:8080: address already in use\n  reason: PortTaken\n"


class FakeRegistry:
    """Only the daemon lives; `spawned` are the arguments of what was started."""

    def __init__(self) -> None:
        self.spawned: list[list[str]] = []

    def alive(self, name: str) -> object | None:
        return self if name == "noded" else None

    def spawn(self, name: str, argv: list[str], log: Path, cwd: Path | None, descriptors: list[int]) -> None:
        self.spawned.append(argv)


def make_cluster(folder: Path, log: str) -> tuple[LocalCluster, FakeRegistry]:
    cluster = LocalCluster(Layout(folder), lambda _: None, listen="127.0.0.1:8080")
    registry = FakeRegistry()
    cluster.processes = registry  # type: ignore[assignment]
    cluster.layout.logs.mkdir(parents=True)
    (cluster.layout.logs / "gateway.log").write_text(log)
    return cluster, registry


def test_taken_port_is_retried_once(tmp_path: Path) -> None:
    cluster, registry = make_cluster(tmp_path, TAKEN)
    cluster._check_alive(("127.0.0.1:1",))
    (argv,) = registry.spawned
    assert argv[argv.index("--listen") + 1] == "127.0.0.1:0"
    with pytest.raises(StartFailed):
        cluster._check_alive(("127.0.0.1:1",))


def test_other_gateway_exit_is_reported(tmp_path: Path) -> None:
    cluster, registry = make_cluster(tmp_path, "error: no such model\n")
    with pytest.raises(StartFailed, match="no such model"):
        cluster._check_alive(("127.0.0.1:1",))
    assert registry.spawned == []
