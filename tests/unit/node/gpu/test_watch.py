"""The GPU watch with fake sources: samples, kernel log lines, daemon restarts and update frequency."""

from __future__ import annotations

import asyncio
import time
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest

from infctl.domain.gpu import events as ev
from infctl.domain.gpu.findings.model import Finding, Source
from infctl.domain.gpu.kernel.line import KernelLine, LineKind
from infctl.domain.gpu.sample import GpuSample, NodeSample, Owner
from infctl.domain.gpu.types import FaultClass, GpuState
from infctl.domain.group import events as gev
from infctl.domain.group.machine import Phase
from infctl.store.intent_records import Hold
from infctl_daemon.node.cluster.snapshot import ClusterSnapshot
from infctl_daemon.node.gpu import watch as gpu_watch
from infctl_daemon.node.gpu.findings_store import StoredFindings
from infctl_daemon.node.gpu.watch import GpuWatch
from infctl_daemon.proc import procfs
from tests.support.clients.stream_client import until

A = "00000000:18:00"
B = "00000000:2a:00"


class Log:
    def __getattr__(self, name: str) -> Any:
        return lambda *words, **fields: None


def gpu(index: int, **fields: Any) -> GpuSample:
    return GpuSample(index, (A, B)[index], **{"uuid": f"GPU-{index}", "recovery_action": 0, **fields})


class Host:
    """Two GPUs; `group` puts a launch on them."""

    def __init__(self, folder: Path, *kept: Finding, canaries: bool = True, opened: Any = None) -> None:
        self.said: list[str] = []
        self.told = 0
        self.loops: dict[str, Any] = {}
        self.posted: list[Any] = []
        self.begun: list[tuple[str, dict[str, str], int]] = []
        self.world = ClusterSnapshot()
        events = SimpleNamespace(emit=lambda kind, *words, **fields: self.said.append(kind))
        self.context: Any = SimpleNamespace(
            node="n1", state_dir=folder, log=Log(), world=self.world, events=events, gpu_doubts={}
        )
        self.asked: list[tuple[str, ...]] = []
        self.again: list[tuple[str, ...]] = []  # GPUs that were left alone, and are to be looked at
        self.sources: Any = SimpleNamespace(
            period=5.0, last=None, age=0.0, request_sample=self.asked.append, resume_sampling=self.again.append
        )
        if kept:
            (folder / "gpu").mkdir()
            book = StoredFindings(boot_id=procfs.boot_id(), serial=9, findings=kept)
            (folder / "gpu" / "findings.json").write_bytes(msgspec.json.encode(book))
        self.watch = GpuWatch(
            self.context, self.sources, self.loops, {}, self._tell, opened or (lambda one: None), canaries=canaries
        )

        def begin(spec: Any, gpus: dict[str, str], level: int, *, incident: bool) -> None:
            self.begun.append((spec.python, gpus, level))

        self.watch.canaries.begin = begin  # type: ignore[method-assign]

    def _tell(self) -> None:
        self.told += 1

    def spec(self, *gpus: str, python: str = "/usr/bin/python3") -> Any:
        host = SimpleNamespace(node="n1", gpus=gpus)
        return SimpleNamespace(
            name="g",
            placement=[host],
            ranks_per_host=len(gpus) or 1,
            python=python,
            image=None,
            env={},
            engine="sglang",
            engine_args=[],
        )

    def group(self, *gpus: str, started: bool = True) -> None:
        tree = SimpleNamespace(living=[], watched={}, main=None) if started else None
        launch = SimpleNamespace(name="l1", spec=self.spec(*gpus), node_rank=0, tree=tree)
        state = SimpleNamespace(
            launch="l1", gone=False, phase=Phase.READY, end_reason="", end_evidence="", generation=1
        )
        self.loops["g"] = SimpleNamespace(
            name="g",
            state=state,
            since="",
            executor=SimpleNamespace(standby=SimpleNamespace(launch=None), launch=launch),
            post=self.posted.append,
        )

    def look(self, *gpus: GpuSample, **fields: Any) -> None:
        sample = NodeSample(time.time(), gpus=gpus, **fields)
        self.sources.last = sample
        self.watch.feed(ev.SampleTaken(sample))

    def line(self, xid: int, pci: str, text: str = "", count: int = 1, **parts: Any) -> None:
        line = KernelLine(LineKind.XID, pci, xid, text, **parts)
        self.watch.feed(ev.LineSeen(line, time.time(), count))

    @property
    def failed(self) -> list[gev.DeviceFailed]:
        return [event for event in self.posted if isinstance(event, gev.DeviceFailed)]


def held(fault_class: FaultClass = FaultClass.REBOOT) -> Finding:
    now = time.time()
    return Finding("gpu-1", A, "xid-79", fault_class, Source.KERNEL_LOG, "gone", now, now, procfs.boot_id(), lost=True)


async def test_a_launch_of_an_earlier_life_is_ended_when_its_gpu_is_held_for_a_kill(tmp_path: Path) -> None:
    host = Host(tmp_path, held())
    host.group("0")  # taken over after the watch has begun
    host.look(gpu(0, error=15), gpu(1))
    assert [(one.launch, one.fault_id) for one in host.failed] == [("l1", "gpu-1")]
    host.look(gpu(0, error=15), gpu(1))
    assert len(host.failed) == 1, "it is told once"


async def test_a_fault_while_a_launch_is_being_claimed_reaches_it_afterwards(tmp_path: Path) -> None:
    host = Host(tmp_path)
    host.look(gpu(0), gpu(1))
    host.line(79, A, "GPU has fallen off the bus.")
    host.group("0", started=False)
    host.look(gpu(0), gpu(1))
    assert len(host.failed) == 1


async def test_a_launch_on_other_gpus_hears_nothing_of_what_an_earlier_life_held(tmp_path: Path) -> None:
    host = Host(tmp_path, held())
    host.group("1")
    host.look(gpu(0, error=15), gpu(1))
    assert host.posted == []


async def test_a_gpu_that_falls_off_after_nvml_has_failed_still_ends_its_launch(tmp_path: Path) -> None:
    host = Host(tmp_path)
    host.group("0")
    host.look(gpu(0), gpu(1))
    host.look(error=9, error_text="the driver is not loaded")
    host.line(79, A, "GPU has fallen off the bus.")
    assert len(host.failed) == 1


async def test_a_failure_to_save_an_incident_does_not_keep_a_kill_back(tmp_path: Path) -> None:
    def broken(one: Finding) -> None:
        raise OSError("no room")

    host = Host(tmp_path, opened=broken)
    host.group("0")
    host.look(gpu(0), gpu(1))
    host.line(79, A, "GPU has fallen off the bus.")
    assert len(host.failed) == 1


async def test_a_drained_replica_frees_its_gpus_once_it_has_stopped(tmp_path: Path) -> None:
    host = Host(tmp_path)
    (spec := host.spec("0")).template_hash = "t"
    host.world.specs["g"] = (spec, 1)
    host.world.holds["g"] = Hold(group="g", intent="i", by="group/g", state="draining")
    host.group("0")
    host.look(gpu(0), gpu(1))
    assert [one.groups for one in host.watch.records()[0]] == [["g"], []]
    host.loops.clear()
    assert [one.groups for one in host.watch.records()[0]] == [[], []]
    spec.template_hash = ""
    assert [one.groups for one in host.watch.records()[0]] == [["g"], []], "a hand-written group keeps them"


async def test_a_suspected_gpu_is_checked_when_nothing_runs_on_it_any_more(tmp_path: Path) -> None:
    now = time.time()
    suspect = Finding(
        "gpu-2", A, "suspect", FaultClass.DRAIN_RESET, Source.KERNEL_LOG, "twice", now, now, procfs.boot_id()
    )
    host = Host(tmp_path, suspect)
    host.world.specs["g"] = (host.spec("0", "1"), 1)
    host.group("0")
    owe(host, A, 2)
    host.look(gpu(0), gpu(1))
    assert host.begun == [], "never beside a worker"
    host.loops.clear()
    host.look(gpu(0, owners=(Owner(4711),)), gpu(1))
    assert host.begun == [], "never beside a stranger"
    host.look(gpu(0), gpu(1))
    assert host.begun == [("/usr/bin/python3", {A: "GPU-0"}, 2)]
    host.watch.feed(ev.CanaryEnded(2, (A,)))
    host.look(gpu(0), gpu(1))
    assert host.watch.state.open == {} and len(host.begun) == 1


def owe(host: Host, pci: str, level: int) -> None:
    host.watch.state = replace(host.watch.state, needs_canary={pci: level})


async def test_a_check_that_nobody_makes_is_not_owed_for_ever(tmp_path: Path) -> None:
    host = Host(tmp_path, canaries=False)
    host.look(gpu(0), gpu(1))
    owe(host, A, 2)
    host.look(gpu(0), gpu(1))
    host.look(gpu(0), gpu(1))
    assert host.watch.state.needs_canary == {}
    assert await host.watch.refuse(host.spec("0")) == ""


async def test_an_operator_answers_for_a_gpu_that_only_owes_a_check(tmp_path: Path) -> None:
    host = Host(tmp_path)
    host.look(gpu(0), gpu(1))
    owe(host, A, 2)
    assert host.watch.clear(A, "", "me", "checked by hand") == ""
    assert host.watch.state.needs_canary == {}


async def test_our_own_part_that_has_not_started_does_not_keep_its_check_away(tmp_path: Path) -> None:
    host = Host(tmp_path)
    host.group("0", started=False)
    host.look(gpu(0), gpu(1))
    owe(host, A, 2)
    assert "waiting for a check of GPU 0" in await host.watch.refuse(host.spec("0"))
    assert host.begun == [("/usr/bin/python3", {A: "GPU-0"}, 2)]


async def test_a_gpu_that_cannot_be_read_keeps_no_group_from_the_others(tmp_path: Path) -> None:
    host = Host(tmp_path, canaries=False)
    host.look(gpu(0, error=999), gpu(1))
    assert await host.watch.refuse(host.spec("1")) == ""
    assert await host.watch.refuse(host.spec("0")) != ""


async def test_a_gpu_that_was_left_alone_after_its_fault_is_looked_at_before_anything_starts_there(
    tmp_path: Path,
) -> None:
    host = Host(tmp_path, canaries=False)
    alone = GpuSample(0, A, uuid="GPU-0", missing={"all": "QUIET"})
    host.look(alone, gpu(1))
    host.line(79, A, "GPU has fallen off the bus")
    assert "xid-79" in await host.watch.refuse(host.spec("0"))
    assert host.again == [], "what holds it is not over"
    host.watch.clear(A, "", "me", "reseated")
    assert "checked first" in await host.watch.refuse(host.spec("0"))
    assert host.again == [(A,)]
    assert await host.watch.refuse(host.spec("1")) == "" and len(host.again) == 1
    host.look(gpu(0, owners=(Owner(4711, 1 << 30),)), gpu(1))
    assert "4711" in await host.watch.refuse(host.spec("0"))


async def test_a_process_that_ended_since_the_last_look_delays_no_start_until_the_next(tmp_path: Path) -> None:
    host = Host(tmp_path, canaries=False)
    host.look(gpu(0, owners=(Owner(4711, 1 << 30),)), gpu(1))
    before = len(host.asked)
    assert "4711" in await host.watch.refuse(host.spec("0"))
    assert len(host.asked) == before, "that was a moment ago"
    host.sources.age = 2.0
    assert "4711" in await host.watch.refuse(host.spec("0"))
    assert len(host.asked) == before + 1
    host.line(95, A, "Uncontained")
    before = len(host.asked)
    assert "xid-95" in await host.watch.refuse(host.spec("0"))
    assert len(host.asked) == before, "what holds the GPU is not over with its process"


async def test_an_operator_closes_what_is_held_against_the_whole_node_by_its_id(tmp_path: Path) -> None:
    host = Host(tmp_path)
    host.look(gpu(0), gpu(1))
    host.watch.feed(ev.LineSeen(KernelLine(LineKind.GPU_LOST, text="a GPU has fallen off the bus"), time.time()))
    ((name, one),) = host.watch.state.open.items()
    assert one.pci == "" and one.blocks_start
    assert host.watch.clear(A, name, "me", "looked at") == ""
    assert host.watch.state.open == {}


async def test_a_storm_of_one_line_is_told_now_and_then(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(gpu_watch, "COUNTED", 60.0)
    host = Host(tmp_path)
    host.look(gpu(0), gpu(1))
    host.line(63, A, "a row was remapped")
    await until(lambda: host.told, 20, "the first one is told")
    await asyncio.sleep(0.2)
    before = host.told
    for _ in range(400):
        host.line(63, A, "a row was remapped")
        await asyncio.sleep(0)
    await asyncio.sleep(0.2)
    assert host.told == before
    host.look(gpu(0), gpu(1))
    await until(lambda: host.told == before + 1, 20, "the next look tells the count")
    (one,) = host.watch.state.open.values()
    assert one.count == 401


async def test_a_number_that_no_table_has_is_told_once_whatever_its_text_is(tmp_path: Path) -> None:
    host = Host(tmp_path)
    host.look(gpu(0), gpu(1))
    for number in range(200):
        host.line(991, A, f"fault at {number:#x}")
    assert host.said.count("gpu.unknown-fault") == 1


async def test_a_line_that_follows_from_the_end_of_a_process_does_not_explain_it(tmp_path: Path) -> None:
    host = Host(tmp_path)
    host.look(gpu(0), gpu(1))
    host.line(45, A, "Ch 00000008", pid=7)
    host.line(63, A, "a row was remapped", pid=7)
    assert host.watch.xid_of(7) is None, "a crash that nobody can explain: a request may have done it"
    host.line(45, A, "Ch 00000008", pid=8, caused_by=149)
    host.line(31, B, "MMU Fault", pid=9)
    host.line(45, B, "Ch 00000009", pid=9)
    host.line(95, A, "Uncontained")
    host.line(45, A, "Ch 0000000a", pid=10)
    assert [host.watch.xid_of(pid) for pid in (8, 9, 10)] == [149, 31, 95]


async def test_a_monitor_that_goes_down_is_seen_in_the_status(tmp_path: Path) -> None:
    host = Host(tmp_path)
    host.look(gpu(0), gpu(1))
    await asyncio.sleep(0.1)
    before = host.told
    host.watch.feed(ev.MonitorChanged(False, "ended"))
    await until(lambda: host.told == before + 1, 20, "it is told")
    assert {one.state for one in host.watch.records()[0]} == {GpuState.UNKNOWN}


async def test_a_doubt_that_another_finding_settled_ends_with_that_one(tmp_path: Path) -> None:
    host = Host(tmp_path)
    host.group("0")
    host.look(gpu(0), gpu(1))
    orders = host.watch.orders
    monkey = orders._begin_drain
    orders._begin_drain = lambda *words: None  # type: ignore[method-assign]
    host.watch.state = _open(host, held(FaultClass.HW))
    orders.stop_routing(ev.StopRouting(A, "light", "maybe"))
    host.watch._execute((ev.Judge(A, "light", FaultClass.HW, "another one holds it"),))
    host.watch._execute((ev.Closed("gpu-1", "repaired"),))
    orders._begin_drain = monkey  # type: ignore[method-assign]
    assert isinstance(host.posted[-1], gev.DeviceTrusted)


def _open(host: Host, one: Finding) -> Any:
    return replace(host.watch.state, open={one.id: one})
