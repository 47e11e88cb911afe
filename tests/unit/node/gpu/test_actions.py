"""GPU verdicts applied to local and multi-host launches: stop routing, restore, kill or drain."""

from __future__ import annotations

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
from infctl.store.gpu_records import GpuRecord
from infctl.store.records import RankPart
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
        self.parted: list[Any] = []
        self.said = 0
        self.drains: list[tuple[str, str, str]] = []
        self.ended: list[str] = []
        self.world = ClusterSnapshot()
        self.context: Any = SimpleNamespace(node="a", world=self.world, gpu_doubts={})
        tree = SimpleNamespace(watched={1: SimpleNamespace(ident=SimpleNamespace(pid=71))})
        launch = SimpleNamespace(name="g-1", tree=tree)
        self.loop: Any = SimpleNamespace(
            state=SimpleNamespace(launch="g-1"), post=self.posted.append, executor=SimpleNamespace(launch=launch)
        )
        self.part: Any = SimpleNamespace(
            state=SimpleNamespace(launch="h-1"),
            post=self.parted.append,
            republish=self._say,
            work=SimpleNamespace(launch=None),
        )
        self.used = [GpuAssignment(A, "g", "g-1", 0, 71), GpuAssignment(B, "h", "h-1", 0, 72, ours=False)]
        self.orders = GpuActions(self.context, {"g": self.loop}, {"h": self.part}, lambda: tuple(self.used))
        monkeypatch.setattr(gpu_drain, "finish", self._finish)

    async def _finish(self, context: Any, loop: Any, launch: str, why: str, finding: str) -> None:
        self.drains.append((launch, why, finding))
        try:
            await asyncio.Event().wait()
        except asyncio.CancelledError:
            self.ended.append(launch)
            raise

    def _say(self) -> None:
        self.said += 1

    @property
    def told(self) -> GpuSuspicion:
        found: GpuSuspicion = self.context.gpu_doubts.get("h-1", GpuSuspicion())
        return found

    def remote(self, doubt: str, *, drain: bool = False, finding: str = "") -> None:
        """What host `b` says of its part of `g`."""
        part = RankPart(
            launch="g-1", group="g", node="b", node_rank=1, state="loaded", doubt=doubt, drain=drain, finding=finding
        )
        self.world.set_part("g-1", "b", part)
        self.orders.hosts_changed("g", "g-1")

    def away(self) -> None:
        self.world.set_part("g-1", "b", None)
        self.orders.hosts_changed("g", "g-1")


def verdict(pci: str, fault_class: FaultClass, finding: str = "f1", pids: tuple[int, ...] = ()) -> Judge:
    return Judge(pci, finding, fault_class, f"because of {finding}", pids)


def finding(pci: str, fault_class: FaultClass, *, settled: bool = True) -> Finding:
    return Finding("f1", pci, "xid-48", fault_class, Source.KERNEL_LOG, "a line", 1.0, 1.0, "boot", settled=settled)


@pytest.fixture
def node(monkeypatch: pytest.MonkeyPatch) -> Node:
    return Node(monkeypatch)


async def turn() -> None:
    await asyncio.sleep(0.01)


async def test_a_doubt_here_is_told_and_taken_back_with_the_last_of_them(node: Node) -> None:
    assert node.orders.stop_routing(StopRouting(A, "f1", "one")) == ["g"]
    node.orders.stop_routing(StopRouting(A, "f2", "two"))
    node.orders.judge(verdict(A, FaultClass.INFO, "f1"))
    node.orders.judge(verdict(A, FaultClass.INFO, "f2"))
    assert node.posted == [
        gev.DeviceDoubted("g-1", "one", "f1"),
        gev.DeviceDoubted("g-1", "one; two", "f2"),
        gev.DeviceDoubted("g-1", "two", ""),
        gev.DeviceTrusted("g-1"),
    ]


async def test_a_gpu_that_nobody_uses_concerns_nobody(node: Node) -> None:
    assert node.orders.judge(verdict("00000000:12:00", FaultClass.REBOOT)) == []
    assert node.posted == node.parted == []


async def test_what_kills_ends_our_launch_and_our_part_under_the_findings_name(node: Node) -> None:
    assert node.orders.judge(verdict("", FaultClass.RESET)) == ["g", "h"]
    assert node.posted == [gev.DeviceFailed("g-1", Cause.DEVICE, "because of f1", 0.0, "f1")]
    assert node.parted == [mev.PartRefused("h-1", "because of f1", Cause.DEVICE, "f1")]


async def test_an_applications_fault_ends_the_launch_of_the_process_it_names_and_no_other(node: Node) -> None:
    assert node.orders.judge(verdict(A, FaultClass.APP, pids=(999,))) == []
    assert node.posted == []
    assert node.orders.judge(verdict(B, FaultClass.APP, pids=(71,))) == ["g"]
    assert node.posted == [gev.DeviceFailed("g-1", Cause.XID, "because of f1", 0.0, "f1")]


async def test_a_fault_that_names_no_process_ends_the_only_launch_on_the_gpu_and_nobody_where_it_is_shared(
    node: Node,
) -> None:
    assert node.orders.judge(verdict("", FaultClass.APP)) == []
    node.used.append(GpuAssignment(A, "h", "h-1", 0, 73, ours=False))
    assert node.orders.judge(verdict(A, FaultClass.APP)) == []
    assert node.posted == []
    node.used.pop()
    assert node.orders.judge(verdict(A, FaultClass.APP)) == ["g"]
    assert node.posted == [gev.DeviceFailed("g-1", Cause.XID, "because of f1", 0.0, "f1")]


async def test_what_may_finish_is_let_finish_once_and_goes_on_when_the_finding_is_cleared(node: Node) -> None:
    node.orders.judge(verdict(A, FaultClass.DRAIN_RESET))
    node.orders.judge(verdict(A, FaultClass.DRAIN_RESET))
    await turn()
    assert node.drains == [("g-1", "because of f1", "f1")]
    node.orders.cleared("f1")
    await turn()
    assert node.ended == ["g-1"] and node.posted[-1] == gev.DeviceTrusted("g-1")


async def test_a_cleared_drain_is_over_although_another_finding_is_in_doubt(node: Node) -> None:
    node.orders.judge(verdict(A, FaultClass.DRAIN_RESET, "f1"))
    node.orders.stop_routing(StopRouting(A, "f2", "two"))
    await turn()
    node.orders.cleared("f1")
    await turn()
    assert node.ended == ["g-1"]
    assert node.posted[-1] == gev.DeviceDoubted("g-1", "two", ""), "still no new work"


async def test_one_drain_goes_on_while_a_second_finding_asks_for_it(node: Node) -> None:
    node.orders.judge(verdict(A, FaultClass.DRAIN_RESET, "f1"))
    node.orders.judge(verdict(A, FaultClass.HW, "f2"))
    await turn()
    node.orders.cleared("f1")
    await turn()
    assert node.ended == [] and len(node.drains) == 1


async def test_a_drain_that_is_asked_for_again_at_once_is_begun_again(node: Node) -> None:
    node.orders.judge(verdict(A, FaultClass.DRAIN_RESET, "f1"))
    await turn()
    node.orders.cleared("f1")
    node.orders.judge(verdict(A, FaultClass.DRAIN_RESET, "f2"))
    await turn()
    assert node.ended == ["g-1"] and [finding for _, _, finding in node.drains] == ["f1", "f2"]


async def test_a_part_says_what_is_held_against_its_gpu_and_that_it_is_not_any_more(node: Node) -> None:
    node.orders.stop_routing(StopRouting(B, "f1", "one"))
    assert node.told == GpuSuspicion("one", ends=False, finding="f1")
    node.orders.judge(verdict(B, FaultClass.DRAIN_RESET, "f1"))
    assert node.told == GpuSuspicion("one", ends=True, finding="f1")
    node.orders.cleared("f1")
    assert node.told == GpuSuspicion() and node.said == 3


async def test_a_part_in_mere_doubt_does_not_ask_for_an_end_that_was_taken_back(node: Node) -> None:
    node.orders.judge(verdict(B, FaultClass.DRAIN_RESET, "f1"))
    node.orders.stop_routing(StopRouting(B, "f2", "two"))
    node.orders.cleared("f1")
    assert node.told == GpuSuspicion("two", ends=False, finding="f2")


async def test_another_hosts_doubt_is_told_once_and_taken_back(node: Node) -> None:
    node.remote("one", finding="f7")
    node.remote("one", finding="f7")
    node.remote("")
    assert node.posted == [gev.DeviceDoubted("g-1", "node/b: one", "f7"), gev.DeviceTrusted("g-1")]


async def test_another_hosts_doubt_goes_with_its_rank_key(node: Node) -> None:
    node.remote("one")
    node.away()
    assert node.posted[-1] == gev.DeviceTrusted("g-1")


async def test_another_hosts_drain_is_begun_once_and_taken_back(node: Node) -> None:
    node.remote("one", drain=True, finding="f7")
    node.remote("one", drain=True, finding="f7")
    await turn()
    assert node.drains == [("g-1", "node/b: one", "f7")]
    node.orders.cleared("f1")  # one of ours, about something else
    await turn()
    assert node.ended == []
    node.remote("")
    await turn()
    assert node.ended == ["g-1"]


async def test_trust_here_is_no_trust_in_another_host(node: Node) -> None:
    node.remote("far")
    node.orders.stop_routing(StopRouting(A, "f1", "near"))
    node.orders.judge(verdict(A, FaultClass.INFO, "f1"))
    assert node.posted[-1] == gev.DeviceDoubted("g-1", "node/b: far", "")


async def test_what_another_host_said_before_our_launch_was_taken_up_is_told_with_the_next_look(node: Node) -> None:
    node.loop.state.launch = ""
    node.remote("one", drain=True)
    assert node.posted == []
    node.loop.state.launch = "g-1"
    node.orders.apply_findings([])
    await turn()
    assert node.posted == [gev.DeviceDoubted("g-1", "node/b: one", "")] and len(node.drains) == 1


@pytest.mark.parametrize("fault_class", [FaultClass.DRAIN_RESET, FaultClass.RESET])
async def test_a_launch_that_began_beside_the_judgement_is_found_by_the_next_look_once(
    node: Node, fault_class: FaultClass
) -> None:
    node.used.clear()
    assert node.orders.judge(verdict(A, fault_class)) == []
    node.used.append(GpuAssignment(A, "g", "g-1", 0, 0))
    node.orders.apply_findings([finding(A, fault_class)])
    once = list(node.posted)
    node.orders.apply_findings([finding(A, fault_class)])
    await turn()
    assert len(once) == 1 and node.posted == once
    assert len(node.drains) == (0 if fault_class.kills else 1)


async def test_a_look_holds_nothing_that_is_open_yet_or_light_against_anybody(node: Node) -> None:
    node.orders.apply_findings([finding(A, FaultClass.RESET, settled=False), finding(A, FaultClass.APP)])
    node.orders.apply_findings([finding("00000000:12:00", FaultClass.RESET)])
    assert node.posted == []


async def test_what_became_worse_after_a_drain_began_ends_the_launch(node: Node) -> None:
    node.orders.judge(verdict(A, FaultClass.DRAIN_RESET))
    node.orders.apply_findings([finding(A, FaultClass.REBOOT)])
    assert isinstance(node.posted[-1], gev.DeviceFailed)


async def test_a_launch_that_is_another_by_now_is_forgotten_with_its_drain(node: Node) -> None:
    node.orders.judge(verdict(A, FaultClass.DRAIN_RESET))
    await turn()
    node.loop.state.launch = "g-2"
    node.used = [GpuAssignment(A, "g", "g-2", 0, 0)]
    node.orders.apply_findings([])
    await turn()
    assert node.ended == ["g-1"]
    node.orders.cleared("f1")
    assert not any(isinstance(event, gev.DeviceTrusted) for event in node.posted)


async def test_no_drain_outlives_the_watch(node: Node) -> None:
    node.orders.judge(verdict(A, FaultClass.HW))
    await turn()
    await node.orders.close()
    assert node.ended == ["g-1"]


def test_a_gpu_of_another_host_that_owes_a_check_alone_is_not_waited_for() -> None:
    due = GpuRecord(name="u", pci=A, index=0, uuid="GPU-Aa", held=True, check_due=True, reason="canary-due")
    bad = GpuRecord(name="v", pci=B, index=1, uuid="GPU-Bb", held=True, reason="xid-79")
    assert held_gpus([due, bad], ["0"]) == ""
    assert held_gpus([due, bad], ["gpu-bB"]) == held_gpus([due, bad], [], 2) == "GPU 1 is held: xid-79"
    assert held_gpus([due, bad], [], 1) == "", "a group that names no GPUs needs only the first"
    assert "GPU 1" in held_gpus([msgspec.structs.replace(bad, default_rank=0)], [], 1)
