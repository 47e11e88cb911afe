"""A daemon injects a drill fault only if the policy allows it, at most once, and always reverts it."""

import asyncio
import os
import signal
import time
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import structlog

from infctl.adapters.pidfd import pidfd_open
from infctl.domain.drill.daemon_fault import LONGEST_S, DaemonFault, DaemonFaultKind, read_order
from infctl.domain.gpu.status import GpuView, views
from infctl.domain.gpu.types import GpuState
from infctl.domain.operations.intents import IntentKind, State
from infctl.store.codec import decode, encode
from infctl.store.keys import Keys
from infctl.store.records.gpus import DrillPolicy, Policy
from infctl.store.records.intents import Intent, IntentStatus
from infctl.store.stamp import now_ms
from infctl_daemon.gpu.nvml.simulated import sample_of
from infctl_daemon.node.cluster.snapshot import ClusterSnapshot
from infctl_daemon.node.counters import NodeCounters
from infctl_daemon.node.gpu.sources import GpuSources
from infctl_daemon.node.gpu.watch import GpuWatch
from infctl_daemon.node.intents.runner import IntentRunner
from infctl_daemon.proc.procfs import ProcessId
from infctl_daemon.proc.state_file import StateFile
from infctl_daemon.proc.tree import WatchedProcess
from infctl_daemon.runtime.log import get
from tests.support.clusters.noded import until
from tests.support.store.memory_store import MemoryStore

K = Keys()
PCI = sample_of(1, 0.0).gpus[0].pci


def test_fault_parameters_are_validated() -> None:
    order = DaemonFault(DaemonFaultKind.XID_79, "gpu/g", pci=PCI, seconds=5.0)
    assert read_order("gpu/g", order.parameters()) == order
    for wrong in ({"fault": "xid-13"}, {"pci": ""}, {"seconds": LONGEST_S + 1}, {"seconds": "5"}, {"seconds": 0}):
        assert isinstance(read_order("gpu/g", order.parameters() | wrong), str), wrong
    kill = DaemonFault(DaemonFaultKind.KILL_RANK, "group/a", launch="a-1")
    assert read_order("group/a", kill.parameters()) == kill
    assert isinstance(read_order("gpu/g", kill.parameters()), str)
    assert isinstance(read_order("group/a", kill.parameters() | {"launch": ""}), str)


class Daemon:
    """The intents of node n1, which has one GPU; `done` is what became of that."""

    def __init__(self, folder: Path, *, allowed: bool) -> None:
        self.store = MemoryStore()
        self.state = StateFile(folder)
        self.done: list[str] = []
        gpus = SimpleNamespace(
            inject_xid=lambda pci, actor: self.done.append(f"struck {pci}") or "",
            clear_injected_xid=lambda pci: self.done.append("mended"),
        )
        self.loops: dict[str, Any] = {}
        log = structlog.get_logger()
        specs = dict[str, Any]({"a": (SimpleNamespace(placement=[]), 1)})
        context: Any = SimpleNamespace(
            node="n1", store=self.store, keys=K, log=log, gpus=gpus, log_of=lambda *args: log,
            cluster=ClusterSnapshot(policy=Policy(drills=DrillPolicy(enabled=allowed)), specs=specs),
            events=SimpleNamespace(emit=lambda *args, **fields: None), counters=NodeCounters(), state=self.state,
        )  # fmt: skip
        self.intents = IntentRunner(context, self.loops.get, lambda group: None)

    async def request_xid(self, seconds: float = 0.05) -> IntentStatus:
        """To let the GPU fail."""
        return await self.request_fault(DaemonFault(DaemonFaultKind.XID_79, "gpu/g", pci=PCI, seconds=seconds), "i1")

    async def request_fault(self, order: DaemonFault, name: str) -> IntentStatus:
        """Carry out the wish for a fault, to its last word."""
        intent = Intent(
            intent=name, kind=str(IntentKind.DRILL), target=order.target, executors=["n1"], actor="amy",
            not_after_ms=now_ms() + 60_000.0, parameters=order.parameters(),
        )  # fmt: skip
        await self.store.put(K.intent(name), encode(intent))
        self.intents.changed((name,), encode(intent))
        self.intents.begin()
        async with asyncio.timeout(30):
            while tasks := [task for task in self.intents._tasks.values() if not task.done()]:
                await asyncio.wait(tasks)
        await self.intents.close()
        kv = await self.store.get(K.intent_status(name, "n1"))
        assert kv is not None
        return decode(IntentStatus, kv.value)


async def test_policy_forbids_drills(tmp_path: Path) -> None:
    daemon = Daemon(tmp_path, allowed=False)
    status = await daemon.request_xid()
    assert (status.state, status.outcome) == (State.FAILED, "refused")
    assert "policy" in status.message
    assert daemon.done == [] and not daemon.state.node.drilled


async def test_fault_is_injected_and_reverted(tmp_path: Path) -> None:
    daemon = Daemon(tmp_path, allowed=True)
    status = await daemon.request_xid()
    assert (status.state, status.outcome) == (State.DONE, "drilled")
    assert daemon.done == [f"struck {PCI}", "mended"]
    assert abs(daemon.state.node.drilled - time.time()) < 600, "the next life of the daemon knows when that was"


async def test_resumed_drill_only_reverts(tmp_path: Path) -> None:
    daemon = Daemon(tmp_path, allowed=True)
    running = IntentStatus(intent="i1", executor="node/n1", state=str(State.RUNNING), began_ms=now_ms() - 3_600_000.0)
    await daemon.store.put(K.intent_status("i1", "n1"), encode(running))
    assert (await daemon.request_xid(60.0)).outcome == "drilled"
    assert daemon.done == ["mended"]


async def test_kill_rank_hits_one_rank_of_named_launch(tmp_path: Path) -> None:
    processes = [await asyncio.create_subprocess_exec("sleep", "60") for _ in range(3)]
    watched = [
        WatchedProcess(ProcessId(p.pid, 1), pidfd_open(p.pid), title=f"sim::scheduler_TP{n}")
        for n, p in enumerate(processes)
    ]
    watched[0].title = "the main process"
    tree = SimpleNamespace(main=watched[0].ident, living=watched)
    launch = SimpleNamespace(name="a-1", tree=tree)
    daemon = Daemon(tmp_path, allowed=True)
    daemon.loops["a"] = SimpleNamespace(executor=SimpleNamespace(launch=launch))
    try:
        refusal = await daemon.request_fault(DaemonFault(DaemonFaultKind.KILL_RANK, "group/a", launch="a-0"), "i0")
        assert (refusal.outcome, [p.returncode for p in processes]) == ("refused", [None] * 3)
        assert (
            await daemon.request_fault(DaemonFault(DaemonFaultKind.KILL_RANK, "group/a", launch="a-1"), "i1")
        ).outcome == "drilled"
        assert await asyncio.wait_for(processes[2].wait(), 30) == -signal.SIGKILL
        assert [p.returncode for p in processes[:2]] == [None, None]
    finally:
        for tracked, process in zip(watched, processes, strict=True):
            os.close(tracked.fd)
            if process.returncode is None:
                process.kill()
                await process.wait()


@pytest.fixture
def watch(tmp_path: Path) -> GpuWatch:
    """Of two simulated GPUs."""
    events = SimpleNamespace(emit=lambda *args, **fields: None)
    context: Any = SimpleNamespace(
        node="n1", state_dir=tmp_path, log=get("test"), cluster=ClusterSnapshot(), gpu_doubts={}, events=events
    )
    sources = GpuSources(tmp_path, context.log, kernel_log="/nonexistent", library="", period=0.5, simulated=2)
    return GpuWatch(context, sources, {}, {}, lambda: None, lambda finding: None, canaries=False)


async def test_injected_xid_lasts_until_cleared(watch: GpuWatch) -> None:
    def first_gpu() -> GpuView | None:
        return next((view for view in views(watch.state, time.time()) if view.pci == PCI), None)

    async def has_state(state: GpuState) -> bool:
        view = first_gpu()
        return view is not None and view.state is state and view.held is (state is not GpuState.OK)

    running = asyncio.create_task(watch.run())
    try:
        await until(lambda: has_state(GpuState.OK), 20.0, "a GPU that is well")
        assert watch.inject_xid("00000000:99:00", "amy") == "GPU 00000000:99:00 not found on this node"
        assert watch.inject_xid(PCI, "amy") == ""
        await until(lambda: has_state(GpuState.LOST), 20.0, "a GPU that is lost")
        view = first_gpu()
        assert view is not None
        assert view.reason == "xid-79"
        assert "a drill of amy" in view.message, "nobody takes it for a real one"
        assert "open finding" in watch.inject_xid(PCI, "amy")
        # a real one comes beside it: that one stays
        watch._sources.inject(f"NVRM: Xid (PCI:{PCI}): 95, Uncontained: FBHUB. RST: Yes, D-RST: No")
        await until(lambda: _has_two_findings(first_gpu()), 20.0, "two findings")
        watch.clear_injected_xid(PCI)
        after_drill = first_gpu()
        assert after_drill is not None
        assert [finding.key for finding in after_drill.findings] == ["xid-95"]
    finally:
        running.cancel()
        await asyncio.gather(running, return_exceptions=True)


async def _has_two_findings(view: GpuView | None) -> bool:
    return view is not None and len(view.findings) == 2
