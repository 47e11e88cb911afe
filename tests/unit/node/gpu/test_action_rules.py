"""The invariants of GPU actions and assignments, one rule per test."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from typing import Any

from infctl.domain.gpu.events import Judge, StopRouting
from infctl.domain.gpu.sample import GpuSample, NodeSample, Owner
from infctl.domain.gpu.types import FaultClass
from infctl.domain.group import events as gev
from infctl.store.gpu_records import GpuRecord
from infctl.store.records import RankPart
from infctl_daemon.node.cluster.snapshot import ClusterSnapshot
from infctl_daemon.node.gpu import drain as gpu_drain
from infctl_daemon.node.gpu.actions import GpuActions
from infctl_daemon.node.gpu.assignments import GpuAssignment, GpuAssignments
from infctl_daemon.node.launch import hosts
from tests.support.clients.stream_client import until

A = "00000000:18:00"
B = "00000000:2a:00"


class Stage:
    """One group of ours, `g`, with the launch `l1` on GPU A."""

    def __init__(self, monkeypatch: Any) -> None:
        self.posted: list[Any] = []
        loop = SimpleNamespace(name="g", state=SimpleNamespace(launch="l1", gone=False), post=self.posted.append)
        self.uses: tuple[GpuAssignment, ...] = (GpuAssignment(A, "g", "l1", 0),)
        self.world = ClusterSnapshot()
        context: Any = SimpleNamespace(world=self.world, node="n1", gpu_doubts={}, log=None)
        self.drained: list[str] = []

        async def finish(_context: Any, _loop: Any, _launch: str, _why: str, finding: str) -> None:
            await asyncio.sleep(0.05)
            self.drained.append(finding)

        monkeypatch.setattr(gpu_drain, "finish", finish)
        self.orders = GpuActions(context, {"g": loop}, {}, lambda: self.uses)  # type: ignore[dict-item]

    def elsewhere(self, doubt: str, drain: bool = False) -> None:
        self.world.set_part(
            "l1",
            "n2",
            RankPart(launch="l1", group="g", node="n2", node_rank=1, state="loaded", doubt=doubt, drain=drain),
        )
        self.orders.hosts_changed("g", "l1")


async def test_a_doubt_of_another_host_ends_when_that_host_takes_it_back(monkeypatch: Any) -> None:
    stage = Stage(monkeypatch)
    stage.elsewhere("a fault")
    stage.elsewhere("")
    assert [type(event) for event in stage.posted] == [gev.DeviceDoubted, gev.DeviceTrusted]


async def test_a_drain_for_another_host_goes_on_when_a_finding_of_ours_closes(monkeypatch: Any) -> None:
    stage = Stage(monkeypatch)
    stage.elsewhere("a fault", drain=True)
    stage.orders.cleared("of no concern")
    await until(lambda: stage.drained, 20, "it is drained")
    assert len(stage.drained) == 1


async def test_a_drain_for_another_host_ends_when_that_host_takes_it_back(monkeypatch: Any) -> None:
    stage = Stage(monkeypatch)
    stage.elsewhere("a fault", drain=True)
    stage.elsewhere("")
    await asyncio.sleep(0.4)
    assert stage.drained == []


async def test_a_launch_is_not_drained_when_only_a_lighter_doubt_is_left(monkeypatch: Any) -> None:
    stage = Stage(monkeypatch)
    stage.orders.judge(Judge(A, "heavy", FaultClass.DRAIN_RESET, "rows failed"))
    stage.orders.stop_routing(StopRouting(A, "later", "not judged yet"))
    stage.orders.cleared("heavy")
    await asyncio.sleep(0.4)
    assert stage.drained == []
    assert isinstance(stage.posted[-1], gev.DeviceDoubted) and stage.posted[-1].why == "not judged yet"


async def test_a_drain_that_was_taken_back_can_begin_again_at_once(monkeypatch: Any) -> None:
    stage = Stage(monkeypatch)
    stage.orders.judge(Judge(A, "first", FaultClass.DRAIN_RESET, "x"))
    stage.orders.cleared("first")
    stage.orders.judge(Judge(A, "second", FaultClass.DRAIN_RESET, "x"))
    await until(lambda: "second" in stage.drained, 20, "it is drained")
    assert stage.drained == ["second"]


async def test_a_doubt_outlives_a_look_that_shows_no_gpu(monkeypatch: Any) -> None:
    stage = Stage(monkeypatch)
    stage.orders.stop_routing(StopRouting(A, "f1", "one"))
    stage.uses = ()
    stage.orders.apply_findings(())
    stage.orders.cleared("f1")
    assert isinstance(stage.posted[-1], gev.DeviceTrusted)


def launch(gpus: list[str], pids: tuple[int, ...] = (), ranks: int = 2) -> Any:
    living = [SimpleNamespace(ident=SimpleNamespace(pid=pid), title="x", parent="") for pid in pids]
    host = SimpleNamespace(node="n1", gpus=gpus)
    spec = SimpleNamespace(name="g", placement=[host], ranks_per_host=ranks, engine="sglang", engine_args=[])
    return SimpleNamespace(spec=spec, node_rank=0, name="l1", tree=SimpleNamespace(living=living) if pids else None)


def here(running: Any) -> Any:
    return SimpleNamespace(running=running, gone=False)


def look(*gpus: GpuSample, error: int = 0) -> NodeSample:
    return NodeSample(1.0, error=error, gpus=gpus)


def places(uses: tuple[GpuAssignment, ...]) -> list[str]:
    return [use.pci for use in uses]


def test_a_launch_keeps_the_gpus_that_are_named_for_it_when_nvml_names_none_any_more() -> None:
    seats = GpuAssignments()
    one = [here(launch(["0", "1"]))]
    assert places(seats.of(one, look(GpuSample(0, A), GpuSample(1, B)))) == [A, B]
    assert places(seats.of(one, look(error=9))) == [A, B]
    assert places(seats.of(one, look(GpuSample(0, B)))) == [A, B], "the numbers of those that are left have changed"
    assert seats.of([], None) == ()
    assert places(seats.of(one, look(GpuSample(0, B)))) == [B], "another life begins anew"


def test_a_lost_gpu_still_is_that_of_the_launch_that_was_seen_on_it() -> None:
    seats = GpuAssignments()
    one = [here(launch([], (11, 12)))]
    whole = look(GpuSample(0, A, owners=(Owner(11),)), GpuSample(1, B, owners=(Owner(12),)))
    assert places(seats.of(one, whole)) == [A, B]
    lost = look(GpuSample(0, A, error=15), GpuSample(1, B, owners=(Owner(12),)))
    assert places(seats.of(one, lost)) == [A, B]


def test_a_check_that_is_owed_on_another_host_is_no_reason_to_wait_for_it() -> None:
    owed = GpuRecord(name="x", pci=A, index=0, held=True, reason="canary-due", check_due=True)
    lost = GpuRecord(name="y", pci=B, index=1, held=True, reason="xid-79")
    assert hosts.held_gpus([owed], ["0"]) == ""
    assert "xid-79" in hosts.held_gpus([owed, lost], ["0", "1"])
