"""GPU verdicts applied to local and multi-host launches: stop routing, restore, kill or drain."""

import asyncio
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest

from infctl.domain.causes import Cause
from infctl.domain.gpu.events import Judge, StopRouting
from infctl.domain.gpu.findings.model import Finding, Source
from infctl.domain.gpu.types import FaultClass
from infctl.domain.group import events as gev
from infctl.domain.group import member_events as mev
from infctl.store.records.cluster import RankPart
from infctl.store.records.gpus import GpuRecord
from infctl_daemon.node.cluster.snapshot import ClusterSnapshot
from infctl_daemon.node.context import GpuSuspicion
from infctl_daemon.node.gpu import drain as gpu_drain
from infctl_daemon.node.gpu.actions import GpuActions
from infctl_daemon.node.gpu.assignments import GpuAssignment
from infctl_daemon.node.launch.hosts import held_gpus

A = "00000000:10:00"
B = "00000000:11:00"


class Node:
    """Host `a`: it owns `g` (launch `g-1`) and has a part of `h` (launch `h-1`), each on one GPU."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.posted: list[Any] = []
        self.posted_to_member: list[Any] = []
        self.republished = 0
        self.drains: list[tuple[str, str, str]] = []
        self.ended: list[str] = []
        self.cluster = ClusterSnapshot()
        self.context: Any = SimpleNamespace(node="a", cluster=self.cluster, gpu_doubts={})
        tree = SimpleNamespace(watched={1: SimpleNamespace(ident=SimpleNamespace(pid=71))})
        launch = SimpleNamespace(name="g-1", tree=tree, xid=None)
        self.loop: Any = SimpleNamespace(
            state=SimpleNamespace(launch="g-1"), post=self.posted.append, executor=SimpleNamespace(launch=launch)
        )
        self.part: Any = SimpleNamespace(
            state=SimpleNamespace(launch="h-1"),
            post=self.posted_to_member.append,
            republish=self._republish,
            executor=SimpleNamespace(launch=None),
        )
        self.used = [GpuAssignment(A, "g", "g-1", 0, 71), GpuAssignment(B, "h", "h-1", 0, 72, is_owner=False)]
        self.actions = GpuActions(self.context, {"g": self.loop}, {"h": self.part}, lambda: tuple(self.used))
        monkeypatch.setattr(gpu_drain, "finish", self._finish)

    async def _finish(self, context: Any, loop: Any, launch: str, why: str, finding: str) -> None:
        self.drains.append((launch, why, finding))
        try:
            await asyncio.Event().wait()
        except asyncio.CancelledError:
            self.ended.append(launch)
            raise

    def _republish(self) -> None:
        self.republished += 1

    @property
    def member_suspicion(self) -> GpuSuspicion:
        suspicion: GpuSuspicion = self.context.gpu_doubts.get("h-1", GpuSuspicion())
        return suspicion

    def report_remote(self, doubt: str, *, drain: bool = False, finding: str = "") -> None:
        """What host `b` says of its part of `g`."""
        part = RankPart(
            launch="g-1", group="g", node="b", node_rank=1, state="loaded", doubt=doubt, drain=drain, finding=finding
        )
        self.cluster.set_part("g-1", "b", part)
        self.actions.hosts_changed("g", "g-1")

    def delete_remote_key(self) -> None:
        self.cluster.set_part("g-1", "b", None)
        self.actions.hosts_changed("g", "g-1")


def verdict(pci: str, fault_class: FaultClass, finding: str = "f1", pids: tuple[int, ...] = ()) -> Judge:
    return Judge(pci, finding, fault_class, f"because of {finding}", pids)


def finding(pci: str, fault_class: FaultClass, *, settled: bool = True) -> Finding:
    return Finding("f1", pci, "xid-48", fault_class, Source.KERNEL_LOG, "a line", 1.0, 1.0, "boot", settled=settled)


@pytest.fixture
def node(monkeypatch: pytest.MonkeyPatch) -> Node:
    return Node(monkeypatch)


async def settle() -> None:
    await asyncio.sleep(0.01)


async def test_local_suspicions_are_posted_and_withdrawn(node: Node) -> None:
    assert node.actions.stop_routing(StopRouting(A, "f1", "one")) == ["g"]
    node.actions.stop_routing(StopRouting(A, "f2", "two"))
    node.actions.judge(verdict(A, FaultClass.INFO, "f1"))
    node.actions.judge(verdict(A, FaultClass.INFO, "f2"))
    assert node.posted == [
        gev.DeviceDoubted("g-1", "one", "f1"),
        gev.DeviceDoubted("g-1", "one; two", "f2"),
        gev.DeviceDoubted("g-1", "two", ""),
        gev.DeviceTrusted("g-1"),
    ]


async def test_unused_gpu_affects_no_group(node: Node) -> None:
    assert node.actions.judge(verdict("00000000:12:00", FaultClass.REBOOT)) == []
    assert node.posted == node.posted_to_member == []


async def test_fatal_verdict_ends_owner_and_member(node: Node) -> None:
    assert node.actions.judge(verdict("", FaultClass.RESET)) == ["g", "h"]
    assert node.posted == [gev.DeviceFailed("g-1", Cause.DEVICE, "because of f1", 0.0, "f1")]
    assert node.posted_to_member == [mev.PartRefused("h-1", "because of f1", Cause.DEVICE, "f1")]


async def test_app_fault_ends_only_named_process(node: Node) -> None:
    assert node.actions.judge(verdict(A, FaultClass.APP, pids=(999,))) == []
    assert node.posted == []
    assert node.actions.judge(verdict(B, FaultClass.APP, pids=(71,))) == ["g"]
    assert node.posted == [gev.DeviceFailed("g-1", Cause.XID, "because of f1", 0.0, "f1")]


async def test_app_fault_without_pid_needs_single_launch(
    node: Node,
) -> None:
    assert node.actions.judge(verdict("", FaultClass.APP)) == []
    node.used.append(GpuAssignment(A, "h", "h-1", 0, 73, is_owner=False))
    assert node.actions.judge(verdict(A, FaultClass.APP)) == []
    assert node.posted == []
    node.used.pop()
    assert node.actions.judge(verdict(A, FaultClass.APP)) == ["g"]
    assert node.posted == [gev.DeviceFailed("g-1", Cause.XID, "because of f1", 0.0, "f1")]


async def test_drain_starts_once_and_ends_on_clear(node: Node) -> None:
    node.actions.judge(verdict(A, FaultClass.DRAIN_RESET))
    node.actions.judge(verdict(A, FaultClass.DRAIN_RESET))
    await settle()
    assert node.drains == [("g-1", "because of f1", "f1")]
    node.actions.on_finding_closed("f1")
    await settle()
    assert node.ended == ["g-1"] and node.posted[-1] == gev.DeviceTrusted("g-1")


async def test_cleared_drain_ends_despite_other_suspicion(node: Node) -> None:
    node.actions.judge(verdict(A, FaultClass.DRAIN_RESET, "f1"))
    node.actions.stop_routing(StopRouting(A, "f2", "two"))
    await settle()
    node.actions.on_finding_closed("f1")
    await settle()
    assert node.ended == ["g-1"]
    assert node.posted[-1] == gev.DeviceDoubted("g-1", "two", ""), "still no new work"


async def test_second_finding_keeps_drain(node: Node) -> None:
    node.actions.judge(verdict(A, FaultClass.DRAIN_RESET, "f1"))
    node.actions.judge(verdict(A, FaultClass.HW, "f2"))
    await settle()
    node.actions.on_finding_closed("f1")
    await settle()
    assert node.ended == [] and len(node.drains) == 1


async def test_drain_restarts_after_clear(node: Node) -> None:
    node.actions.judge(verdict(A, FaultClass.DRAIN_RESET, "f1"))
    await settle()
    node.actions.on_finding_closed("f1")
    node.actions.judge(verdict(A, FaultClass.DRAIN_RESET, "f2"))
    await settle()
    assert node.ended == ["g-1"] and [finding for _, _, finding in node.drains] == ["f1", "f2"]


async def test_member_publishes_suspicion(node: Node) -> None:
    node.actions.stop_routing(StopRouting(B, "f1", "one"))
    assert node.member_suspicion == GpuSuspicion("one", ends=False, finding="f1")
    node.actions.judge(verdict(B, FaultClass.DRAIN_RESET, "f1"))
    assert node.member_suspicion == GpuSuspicion("one", ends=True, finding="f1")
    node.actions.on_finding_closed("f1")
    assert node.member_suspicion == GpuSuspicion() and node.republished == 3


async def test_member_withdraws_drain_request(node: Node) -> None:
    node.actions.judge(verdict(B, FaultClass.DRAIN_RESET, "f1"))
    node.actions.stop_routing(StopRouting(B, "f2", "two"))
    node.actions.on_finding_closed("f1")
    assert node.member_suspicion == GpuSuspicion("two", ends=False, finding="f2")


async def test_remote_suspicion_is_posted_once(node: Node) -> None:
    node.report_remote("one", finding="f7")
    node.report_remote("one", finding="f7")
    node.report_remote("")
    assert node.posted == [gev.DeviceDoubted("g-1", "node/b: one", "f7"), gev.DeviceTrusted("g-1")]


async def test_remote_suspicion_ends_with_rank_key(node: Node) -> None:
    node.report_remote("one")
    node.delete_remote_key()
    assert node.posted[-1] == gev.DeviceTrusted("g-1")


async def test_remote_drain_starts_once(node: Node) -> None:
    node.report_remote("one", drain=True, finding="f7")
    node.report_remote("one", drain=True, finding="f7")
    await settle()
    assert node.drains == [("g-1", "node/b: one", "f7")]
    node.actions.on_finding_closed("f1")  # one of ours, about something else
    await settle()
    assert node.ended == []
    node.report_remote("")
    await settle()
    assert node.ended == ["g-1"]


async def test_local_verdict_keeps_remote_suspicion(node: Node) -> None:
    node.report_remote("far")
    node.actions.stop_routing(StopRouting(A, "f1", "near"))
    node.actions.judge(verdict(A, FaultClass.INFO, "f1"))
    assert node.posted[-1] == gev.DeviceDoubted("g-1", "node/b: far", "")


async def test_remote_suspicion_applies_after_adoption(node: Node) -> None:
    node.loop.state.launch = ""
    node.report_remote("one", drain=True)
    assert node.posted == []
    node.loop.state.launch = "g-1"
    node.actions.apply_findings([])
    await settle()
    assert node.posted == [gev.DeviceDoubted("g-1", "node/b: one", "")] and len(node.drains) == 1


@pytest.mark.parametrize("fault_class", [FaultClass.DRAIN_RESET, FaultClass.RESET])
async def test_late_launch_gets_verdict_once(node: Node, fault_class: FaultClass) -> None:
    node.used.clear()
    assert node.actions.judge(verdict(A, fault_class)) == []
    node.used.append(GpuAssignment(A, "g", "g-1", 0, 0))
    node.actions.apply_findings([finding(A, fault_class)])
    once = list(node.posted)
    node.actions.apply_findings([finding(A, fault_class)])
    await settle()
    assert len(once) == 1 and node.posted == once
    assert len(node.drains) == (0 if fault_class.kills else 1)


async def test_pending_and_light_findings_are_not_applied(node: Node) -> None:
    node.actions.apply_findings([finding(A, FaultClass.RESET, settled=False), finding(A, FaultClass.APP)])
    node.actions.apply_findings([finding("00000000:12:00", FaultClass.RESET)])
    assert node.posted == []


async def test_worse_finding_ends_draining_launch(node: Node) -> None:
    node.actions.judge(verdict(A, FaultClass.DRAIN_RESET))
    node.actions.apply_findings([finding(A, FaultClass.REBOOT)])
    assert isinstance(node.posted[-1], gev.DeviceFailed)


async def test_replaced_launch_cancels_drain(node: Node) -> None:
    node.actions.judge(verdict(A, FaultClass.DRAIN_RESET))
    await settle()
    node.loop.state.launch = "g-2"
    node.used = [GpuAssignment(A, "g", "g-2", 0, 0)]
    node.actions.apply_findings([])
    await settle()
    assert node.ended == ["g-1"]
    node.actions.on_finding_closed("f1")
    assert not any(isinstance(event, gev.DeviceTrusted) for event in node.posted)


async def test_close_cancels_drains(node: Node) -> None:
    node.actions.judge(verdict(A, FaultClass.HW))
    await settle()
    await node.actions.close()
    assert node.ended == ["g-1"]


def test_held_gpus_skips_due_checks() -> None:
    due = GpuRecord(name="u", pci=A, index=0, uuid="GPU-Aa", held=True, check_due=True, reason="canary-due")
    bad = GpuRecord(name="v", pci=B, index=1, uuid="GPU-Bb", held=True, reason="xid-79")
    assert held_gpus([due, bad], ["0"]) == ""
    assert held_gpus([due, bad], ["gpu-bB"]) == held_gpus([due, bad], [], 2) == "GPU 1 is held: xid-79"
    assert held_gpus([due, bad], [], 1) == "", "a group that names no GPUs needs only the first"
    assert "GPU 1" in held_gpus([msgspec.structs.replace(bad, default_rank=0)], [], 1)
