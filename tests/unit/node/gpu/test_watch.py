"""The GPU watch with fake sources: samples, kernel log lines, daemon restarts and update frequency."""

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
from infctl.store.records.intents import Hold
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
        return lambda *args, **fields: None


def gpu(index: int, **fields: Any) -> GpuSample:
    return GpuSample(index, (A, B)[index], **{"uuid": f"GPU-{index}", "recovery_action": 0, **fields})


class Host:
    """Two GPUs; `group` puts a launch on them."""

    def __init__(self, folder: Path, *findings: Finding, canaries: bool = True, opened: Any = None) -> None:
        self.event_kinds: list[str] = []
        self.changes = 0
        self.loops: dict[str, Any] = {}
        self.posted: list[Any] = []
        self.checks: list[tuple[str, dict[str, str], int]] = []
        self.cluster = ClusterSnapshot()
        events = SimpleNamespace(emit=lambda kind, *args, **fields: self.event_kinds.append(kind))
        self.context: Any = SimpleNamespace(
            node="n1", state_dir=folder, log=Log(), cluster=self.cluster, events=events, gpu_doubts={}
        )
        self.sample_requests: list[tuple[str, ...]] = []
        self.resumed: list[tuple[str, ...]] = []  # GPUs that were left alone, and are to be looked at
        self.sources: Any = SimpleNamespace(
            period=5.0,
            last=None,
            age=0.0,
            request_sample=self.sample_requests.append,
            resume_sampling=self.resumed.append,
        )
        if findings:
            (folder / "gpu").mkdir()
            stored = StoredFindings(boot_id=procfs.boot_id(), serial=9, findings=findings)
            (folder / "gpu" / "findings.json").write_bytes(msgspec.json.encode(stored))
        self.watch = GpuWatch(
            self.context,
            self.sources,
            self.loops,
            {},
            self._count_change,
            opened or (lambda finding: None),
            canaries=canaries,
        )

        def begin(spec: Any, gpus: dict[str, str], level: int, *, incident: bool) -> None:
            self.checks.append((spec.python, gpus, level))

        self.watch.canaries.begin = begin  # type: ignore[method-assign]

    def _count_change(self) -> None:
        self.changes += 1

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

    def feed_sample(self, *gpus: GpuSample, **fields: Any) -> None:
        sample = NodeSample(time.time(), gpus=gpus, **fields)
        self.sources.last = sample
        self.watch.feed(ev.SampleTaken(sample))

    def feed_xid(self, xid: int, pci: str, text: str = "", count: int = 1, **parts: Any) -> None:
        line = KernelLine(LineKind.XID, pci, xid, text, **parts)
        self.watch.feed(ev.LineSeen(line, time.time(), count))

    @property
    def failed(self) -> list[gev.DeviceFailed]:
        return [event for event in self.posted if isinstance(event, gev.DeviceFailed)]


def lost_gpu_finding(fault_class: FaultClass = FaultClass.REBOOT) -> Finding:
    now = time.time()
    return Finding("gpu-1", A, "xid-79", fault_class, Source.KERNEL_LOG, "gone", now, now, procfs.boot_id(), lost=True)


async def test_stored_finding_ends_adopted_launch(tmp_path: Path) -> None:
    host = Host(tmp_path, lost_gpu_finding())
    host.group("0")  # taken over after the watch has begun
    host.feed_sample(gpu(0, error=15), gpu(1))
    assert [(event.launch, event.fault_id) for event in host.failed] == [("l1", "gpu-1")]
    host.feed_sample(gpu(0, error=15), gpu(1))
    assert len(host.failed) == 1, "it is told once"


async def test_fault_during_claim_reaches_launch(tmp_path: Path) -> None:
    host = Host(tmp_path)
    host.feed_sample(gpu(0), gpu(1))
    host.feed_xid(79, A, "GPU has fallen off the bus.")
    host.group("0", started=False)
    host.feed_sample(gpu(0), gpu(1))
    assert len(host.failed) == 1


async def test_stored_finding_spares_other_gpus(tmp_path: Path) -> None:
    host = Host(tmp_path, lost_gpu_finding())
    host.group("1")
    host.feed_sample(gpu(0, error=15), gpu(1))
    assert host.posted == []


async def test_xid_ends_launch_after_nvml_failure(tmp_path: Path) -> None:
    host = Host(tmp_path)
    host.group("0")
    host.feed_sample(gpu(0), gpu(1))
    host.feed_sample(error=9, error_text="the driver is not loaded")
    host.feed_xid(79, A, "GPU has fallen off the bus.")
    assert len(host.failed) == 1


async def test_incident_error_does_not_prevent_kill(tmp_path: Path) -> None:
    def broken(finding: Finding) -> None:
        raise OSError("no room")

    host = Host(tmp_path, opened=broken)
    host.group("0")
    host.feed_sample(gpu(0), gpu(1))
    host.feed_xid(79, A, "GPU has fallen off the bus.")
    assert len(host.failed) == 1


async def test_a_drained_replica_frees_its_gpus_once_it_has_stopped(tmp_path: Path) -> None:
    host = Host(tmp_path)
    (spec := host.spec("0")).template_hash = "t"
    host.cluster.specs["g"] = (spec, 1)
    host.cluster.holds["g"] = Hold(group="g", intent="i", by="group/g", state="draining")
    host.group("0")
    host.feed_sample(gpu(0), gpu(1))
    assert [record.groups for record in host.watch.records()[0]] == [["g"], []]
    host.loops.clear()
    assert [record.groups for record in host.watch.records()[0]] == [[], []]
    spec.template_hash = ""
    assert [record.groups for record in host.watch.records()[0]] == [["g"], []], "a hand-written group keeps them"


async def test_suspect_gpu_is_checked_when_idle(tmp_path: Path) -> None:
    now = time.time()
    suspect = Finding(
        "gpu-2", A, "suspect", FaultClass.DRAIN_RESET, Source.KERNEL_LOG, "twice", now, now, procfs.boot_id()
    )
    host = Host(tmp_path, suspect)
    host.cluster.specs["g"] = (host.spec("0", "1"), 1)
    host.group("0")
    require_check(host, A, 2)
    host.feed_sample(gpu(0), gpu(1))
    assert host.checks == [], "never beside a worker"
    host.loops.clear()
    host.feed_sample(gpu(0, owners=(Owner(4711),)), gpu(1))
    assert host.checks == [], "never beside a stranger"
    host.feed_sample(gpu(0), gpu(1))
    assert host.checks == [("/usr/bin/python3", {A: "GPU-0"}, 2)]
    host.watch.feed(ev.CanaryEnded(2, (A,)))
    host.feed_sample(gpu(0), gpu(1))
    assert host.watch.state.open == {} and len(host.checks) == 1


def require_check(host: Host, pci: str, level: int) -> None:
    host.watch.state = replace(host.watch.state, needs_canary={pci: level})


async def test_disabled_checks_do_not_stay_due(tmp_path: Path) -> None:
    host = Host(tmp_path, canaries=False)
    host.feed_sample(gpu(0), gpu(1))
    require_check(host, A, 2)
    host.feed_sample(gpu(0), gpu(1))
    host.feed_sample(gpu(0), gpu(1))
    assert host.watch.state.needs_canary == {}
    assert await host.watch.refuse(host.spec("0")) == ""


async def test_operator_clears_due_check(tmp_path: Path) -> None:
    host = Host(tmp_path)
    host.feed_sample(gpu(0), gpu(1))
    require_check(host, A, 2)
    assert host.watch.clear(A, "", "me", "checked by hand") == ""
    assert host.watch.state.needs_canary == {}


async def test_unstarted_launch_does_not_block_check(tmp_path: Path) -> None:
    host = Host(tmp_path)
    host.group("0", started=False)
    host.feed_sample(gpu(0), gpu(1))
    require_check(host, A, 2)
    assert "waiting for a check of GPU 0" in await host.watch.refuse(host.spec("0"))
    assert host.checks == [("/usr/bin/python3", {A: "GPU-0"}, 2)]


async def test_unreadable_gpu_blocks_only_itself(tmp_path: Path) -> None:
    host = Host(tmp_path, canaries=False)
    host.feed_sample(gpu(0, error=999), gpu(1))
    assert await host.watch.refuse(host.spec("1")) == ""
    assert await host.watch.refuse(host.spec("0")) != ""


async def test_skipped_gpu_is_sampled_before_start(
    tmp_path: Path,
) -> None:
    host = Host(tmp_path, canaries=False)
    skipped = GpuSample(0, A, uuid="GPU-0", missing={"all": "QUIET"})
    host.feed_sample(skipped, gpu(1))
    host.feed_xid(79, A, "GPU has fallen off the bus")
    assert "xid-79" in await host.watch.refuse(host.spec("0"))
    assert host.resumed == [], "what holds it is not over"
    host.watch.clear(A, "", "me", "reseated")
    assert "checked first" in await host.watch.refuse(host.spec("0"))
    assert host.resumed == [(A,)]
    assert await host.watch.refuse(host.spec("1")) == "" and len(host.resumed) == 1
    host.feed_sample(gpu(0, owners=(Owner(4711, 1 << 30),)), gpu(1))
    assert "4711" in await host.watch.refuse(host.spec("0"))


async def test_refusal_refreshes_stale_sample(tmp_path: Path) -> None:
    host = Host(tmp_path, canaries=False)
    host.feed_sample(gpu(0, owners=(Owner(4711, 1 << 30),)), gpu(1))
    before = len(host.sample_requests)
    assert "4711" in await host.watch.refuse(host.spec("0"))
    assert len(host.sample_requests) == before, "that was a moment ago"
    host.sources.age = 2.0
    assert "4711" in await host.watch.refuse(host.spec("0"))
    assert len(host.sample_requests) == before + 1
    host.feed_xid(95, A, "Uncontained")
    before = len(host.sample_requests)
    assert "xid-95" in await host.watch.refuse(host.spec("0"))
    assert len(host.sample_requests) == before, "what holds the GPU is not over with its process"


async def test_node_finding_is_cleared_by_id(tmp_path: Path) -> None:
    host = Host(tmp_path)
    host.feed_sample(gpu(0), gpu(1))
    host.watch.feed(ev.LineSeen(KernelLine(LineKind.GPU_LOST, text="a GPU has fallen off the bus"), time.time()))
    ((name, finding),) = host.watch.state.open.items()
    assert finding.pci == "" and finding.blocks_start
    assert host.watch.clear(A, name, "me", "looked at") == ""
    assert host.watch.state.open == {}


async def test_repeated_lines_are_coalesced(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(gpu_watch, "COUNT_PUBLISH_DELAY", 60.0)
    host = Host(tmp_path)
    host.feed_sample(gpu(0), gpu(1))
    host.feed_xid(63, A, "a row was remapped")
    await until(lambda: host.changes, 20, "the first one is told")
    await asyncio.sleep(0.2)
    before = host.changes
    for _ in range(400):
        host.feed_xid(63, A, "a row was remapped")
        await asyncio.sleep(0)
    await asyncio.sleep(0.2)
    assert host.changes == before
    host.feed_sample(gpu(0), gpu(1))
    await until(lambda: host.changes == before + 1, 20, "the next look tells the count")
    (finding,) = host.watch.state.open.values()
    assert finding.count == 401


async def test_unknown_xid_is_reported_once(tmp_path: Path) -> None:
    host = Host(tmp_path)
    host.feed_sample(gpu(0), gpu(1))
    for number in range(200):
        host.feed_xid(991, A, f"fault at {number:#x}")
    assert host.event_kinds.count("gpu.unknown-fault") == 1


async def test_secondary_xid_does_not_explain_exit(tmp_path: Path) -> None:
    host = Host(tmp_path)
    host.feed_sample(gpu(0), gpu(1))
    host.feed_xid(45, A, "Ch 00000008", pid=7)
    host.feed_xid(63, A, "a row was remapped", pid=7)
    assert host.watch.xid_of(7) is None, "a crash that nobody can explain: a request may have done it"
    host.feed_xid(45, A, "Ch 00000008", pid=8, caused_by=149)
    host.feed_xid(31, B, "MMU Fault", pid=9)
    host.feed_xid(45, B, "Ch 00000009", pid=9)
    host.feed_xid(95, A, "Uncontained")
    host.feed_xid(45, A, "Ch 0000000a", pid=10)
    assert [host.watch.xid_of(pid) for pid in (8, 9, 10)] == [149, 31, 95]


async def test_monitor_failure_shows_in_status(tmp_path: Path) -> None:
    host = Host(tmp_path)
    host.feed_sample(gpu(0), gpu(1))
    await asyncio.sleep(0.1)
    before = host.changes
    host.watch.feed(ev.MonitorChanged(False, "ended"))
    await until(lambda: host.changes == before + 1, 20, "it is told")
    assert {record.state for record in host.watch.records()[0]} == {GpuState.UNKNOWN}


async def test_suspicion_ends_with_holding_finding(tmp_path: Path) -> None:
    host = Host(tmp_path)
    host.group("0")
    host.feed_sample(gpu(0), gpu(1))
    actions = host.watch.actions
    begin_drain = actions._begin_drain
    actions._begin_drain = lambda *args: None  # type: ignore[method-assign]
    host.watch.state = _state_with(host, lost_gpu_finding(FaultClass.HW))
    actions.stop_routing(ev.StopRouting(A, "light", "maybe"))
    host.watch._execute((ev.Judge(A, "light", FaultClass.HW, "another one holds it"),))
    host.watch._execute((ev.Closed("gpu-1", "repaired"),))
    actions._begin_drain = begin_drain  # type: ignore[method-assign]
    assert isinstance(host.posted[-1], gev.DeviceTrusted)


def _state_with(host: Host, finding: Finding) -> Any:
    return replace(host.watch.state, open={finding.id: finding})
