"""The invariants of GPU actions and assignments, one rule per test."""

import asyncio
from types import SimpleNamespace
from typing import Any

from infctl.domain.gpu.events import Judge, StopRouting
from infctl.domain.gpu.sample import GpuSample, NodeSample, Owner
from infctl.domain.gpu.types import FaultClass
from infctl.domain.group import events as gev
from infctl.store.records.cluster import RankPart
from infctl.store.records.gpus import GpuRecord
from infctl_daemon.node.cluster.snapshot import ClusterSnapshot
from infctl_daemon.node.gpu import drain as gpu_drain
from infctl_daemon.node.gpu.actions import GpuActions
from infctl_daemon.node.gpu.assignments import GpuAssignment, GpuAssignments
from infctl_daemon.node.launch import hosts
from tests.support.clients.stream_client import until

A = "00000000:18:00"
B = "00000000:2a:00"


class Node:
    """One group of ours, `g`, with the launch `l1` on GPU A."""

    def __init__(self, monkeypatch: Any) -> None:
        self.posted: list[Any] = []
        loop = SimpleNamespace(name="g", state=SimpleNamespace(launch="l1", gone=False), post=self.posted.append)
        self.uses: tuple[GpuAssignment, ...] = (GpuAssignment(A, "g", "l1", 0),)
        self.cluster = ClusterSnapshot()
        context: Any = SimpleNamespace(cluster=self.cluster, node="n1", gpu_doubts={}, log=None)
        self.drained: list[str] = []

        async def finish(_context: Any, _loop: Any, _launch: str, _why: str, finding: str) -> None:
            await asyncio.sleep(0.05)
            self.drained.append(finding)

        monkeypatch.setattr(gpu_drain, "finish", finish)
        self.actions = GpuActions(context, {"g": loop}, {}, lambda: self.uses)  # type: ignore[dict-item]

    def report_remote(self, doubt: str, drain: bool = False) -> None:
        self.cluster.set_part(
            "l1",
            "n2",
            RankPart(launch="l1", group="g", node="n2", node_rank=1, state="loaded", doubt=doubt, drain=drain),
        )
        self.actions.hosts_changed("g", "l1")


async def test_remote_suspicion_is_withdrawn(monkeypatch: Any) -> None:
    node = Node(monkeypatch)
    node.report_remote("a fault")
    node.report_remote("")
    assert [type(event) for event in node.posted] == [gev.DeviceDoubted, gev.DeviceTrusted]


async def test_remote_drain_ignores_local_clear(monkeypatch: Any) -> None:
    node = Node(monkeypatch)
    node.report_remote("a fault", drain=True)
    node.actions.on_finding_closed("of no concern")
    await until(lambda: node.drained, 20, "it is drained")
    assert len(node.drained) == 1


async def test_remote_drain_is_cancelled(monkeypatch: Any) -> None:
    node = Node(monkeypatch)
    node.report_remote("a fault", drain=True)
    node.report_remote("")
    await asyncio.sleep(0.4)
    assert node.drained == []


async def test_suspicion_alone_does_not_drain(monkeypatch: Any) -> None:
    node = Node(monkeypatch)
    node.actions.judge(Judge(A, "heavy", FaultClass.DRAIN_RESET, "rows failed"))
    node.actions.stop_routing(StopRouting(A, "later", "not judged yet"))
    node.actions.on_finding_closed("heavy")
    await asyncio.sleep(0.4)
    assert node.drained == []
    assert isinstance(node.posted[-1], gev.DeviceDoubted) and node.posted[-1].why == "not judged yet"


async def test_cancelled_drain_can_restart(monkeypatch: Any) -> None:
    node = Node(monkeypatch)
    node.actions.judge(Judge(A, "first", FaultClass.DRAIN_RESET, "x"))
    node.actions.on_finding_closed("first")
    node.actions.judge(Judge(A, "second", FaultClass.DRAIN_RESET, "x"))
    await until(lambda: "second" in node.drained, 20, "it is drained")
    assert node.drained == ["second"]


async def test_suspicion_survives_empty_sample(monkeypatch: Any) -> None:
    node = Node(monkeypatch)
    node.actions.stop_routing(StopRouting(A, "f1", "one"))
    node.uses = ()
    node.actions.apply_findings(())
    node.actions.on_finding_closed("f1")
    assert isinstance(node.posted[-1], gev.DeviceTrusted)


def launch(gpus: list[str], pids: tuple[int, ...] = (), ranks: int = 2) -> Any:
    living = [SimpleNamespace(ident=SimpleNamespace(pid=pid), title="x", parent="") for pid in pids]
    host = SimpleNamespace(node="n1", gpus=gpus)
    spec = SimpleNamespace(name="g", placement=[host], ranks_per_host=ranks, engine="sglang", engine_args=[])
    return SimpleNamespace(spec=spec, node_rank=0, name="l1", tree=SimpleNamespace(living=living) if pids else None)


def local_launch(running: Any) -> Any:
    return SimpleNamespace(running=running, gone=False)


def sample_of(*gpus: GpuSample, error: int = 0) -> NodeSample:
    return NodeSample(1.0, error=error, gpus=gpus)


def pcis_of(uses: tuple[GpuAssignment, ...]) -> list[str]:
    return [use.pci for use in uses]


def test_named_gpus_survive_nvml_failure() -> None:
    assignments = GpuAssignments()
    launches = [local_launch(launch(["0", "1"]))]
    assert pcis_of(assignments.of(launches, sample_of(GpuSample(0, A), GpuSample(1, B)))) == [A, B]
    assert pcis_of(assignments.of(launches, sample_of(error=9))) == [A, B]
    assert pcis_of(assignments.of(launches, sample_of(GpuSample(0, B)))) == [A, B], (
        "the numbers of those that are left have changed"
    )
    assert assignments.of([], None) == ()
    assert pcis_of(assignments.of(launches, sample_of(GpuSample(0, B)))) == [B], "another life begins anew"


def test_lost_gpu_stays_assigned() -> None:
    assignments = GpuAssignments()
    launches = [local_launch(launch([], (11, 12)))]
    healthy = sample_of(GpuSample(0, A, owners=(Owner(11),)), GpuSample(1, B, owners=(Owner(12),)))
    assert pcis_of(assignments.of(launches, healthy)) == [A, B]
    lost = sample_of(GpuSample(0, A, error=15), GpuSample(1, B, owners=(Owner(12),)))
    assert pcis_of(assignments.of(launches, lost)) == [A, B]


def test_remote_check_does_not_block_start() -> None:
    check_due = GpuRecord(name="x", pci=A, index=0, held=True, reason="canary-due", check_due=True)
    lost = GpuRecord(name="y", pci=B, index=1, held=True, reason="xid-79")
    assert hosts.held_gpus([check_due], ["0"]) == ""
    assert "xid-79" in hosts.held_gpus([check_due, lost], ["0", "1"])
