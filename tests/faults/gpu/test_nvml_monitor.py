"""The NVML monitor and its child process against a fake library that hangs, fails and floods."""

import asyncio
import os
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest
from structlog.testing import capture_logs

from infctl.domain.gpu.events import DriverSilent, MonitorChanged
from infctl_daemon.gpu.nvml import monitor as nvml_monitor
from infctl_daemon.gpu.nvml.process import NvmlProcess
from infctl_daemon.proc import procfs
from tests.support.gpu.nvml import Scenario, library
from tests.support.gpu.nvml_watch import watching

pytestmark = [pytest.mark.faults, pytest.mark.timeout(240)]

MEMORY = "nvmlDeviceGetMemoryInfo_v2"
PCI_2 = "00000000:12:00"


@pytest.fixture(autouse=True)
def quick(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(nvml_monitor, "BACKOFF_MIN", 0.1)


def is_alive(pid: int) -> bool:
    stat = procfs.stat(pid)
    return stat is not None and stat.state not in ("Z", "X")


async def test_every_fact_of_eight_gpus_is_read(tmp_path: Path) -> None:
    async with watching(tmp_path) as watch:
        watch.stub.gpu(2, rows="1 2 1 0", ecc="5 6 7 8", owner="4321 1024", action=4, clocks=0x48, retired="1 2 1")
        watch.stub.gpu(2, state=2, mask=0xAA, up=17, width=8, link_errors=9, inforom=14)
        watch.monitor.request_sample([PCI_2])
        gpu = await watch.gpu(2, lambda gpu: gpu.fabric_state == 2)
        assert watch.changes == [MonitorChanged(True)]
        sample = watch.samples[-1]
        assert (len(sample.gpus), sample.driver, sample.library) == (8, "595.45.04", "13.595.45.04")
    assert (gpu.pci, gpu.name, gpu.error, gpu.missing) == (PCI_2, "NVIDIA Stand-in", 0, {})
    assert (gpu.rows_corrected, gpu.rows_uncorrected, gpu.rows_pending, gpu.rows_failed) == (1, 2, True, False)
    assert (gpu.ecc_volatile_corrected, gpu.ecc_volatile_uncorrected) == (5, 6)
    assert (gpu.ecc_aggregate_corrected, gpu.ecc_aggregate_uncorrected) == (7, 8)
    assert gpu.owners is not None and [(owner.pid, owner.memory) for owner in gpu.owners] == [(4321, 1024)]
    assert (gpu.recovery_action, gpu.clock_reasons, gpu.fabric_health) == (4, 0x48, 0xAA)
    assert (gpu.retired_pages, gpu.retired_pending) == (3, True)
    assert (gpu.nvlinks, gpu.nvlinks_up, gpu.nvlink_errors) == (18, 17, 9)
    assert (gpu.pcie_width, gpu.pcie_width_max, gpu.inforom, gpu.mig) == (8, 16, False, False)


async def test_driver_hang_is_reported_before_kill(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    alive_when_reported: list[bool] = []
    async with watching(tmp_path, sample_deadline=2.0) as watch:
        await watch.sample()
        first = watch.monitor.pid
        notify = watch.monitor._notify

        def look(event: object) -> None:
            if isinstance(event, DriverSilent):
                alive_when_reported.append(is_alive(first))
            notify(event)  # type: ignore[arg-type]

        monkeypatch.setattr(watch.monitor, "_notify", look)
        watch.stub.sleeps(MEMORY, 60.0)
        await watch.until(lambda: watch.silences)
        watch.stub.forget(MEMORY)
        await watch.sample()
        assert alive_when_reported[0] and not is_alive(first) and watch.monitor.pid != first
        assert (watch.silences[0].phase, watch.silences[0].seconds) == ("sample", 2.0)
        assert f"pid {first}" in watch.silences[0].stuck
        assert watch.changes[-1] == MonitorChanged(True) and watch.monitor.age() < 60.0


async def test_init_hang_is_reported(tmp_path: Path) -> None:
    stub = Scenario(tmp_path)
    stub.sleeps("nvmlInitWithFlags", 60.0)
    async with watching(tmp_path, stub=stub, init_deadline=2.0) as watch:
        await watch.until(lambda: watch.silences)
        assert watch.silences[0].phase == "init" and watch.samples == []
        assert watch.monitor.age() == float("inf")


async def test_at_most_two_stuck_children(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(nvml_monitor, "KILL_WAIT", 0.2)
    # a process that is stopped stands for one that the kernel holds: neither the order to end nor the end of its
    # parent's pipe gets through to it
    monkeypatch.setattr(NvmlProcess, "kill", lambda child: child.gone or os.kill(child.ident.pid, signal.SIGSTOP))
    async with watching(tmp_path, sample_deadline=1.5) as watch:
        try:
            await watch.sample()
            watch.stub.sleeps(MEMORY, 60.0)
            await watch.until(lambda: len(watch.silences) == 2)
            end = time.monotonic() + 1.0
            await watch.until(lambda: time.monotonic() > end)
            assert len(watch.pids) == 2 and watch.monitor.pid == 0 and all(map(is_alive, watch.pids))
            watch.stub.forget(MEMORY)
            os.kill(watch.pids[0], signal.SIGKILL)
            await watch.sample()
            assert len(watch.pids) == 3 and watch.monitor.pid == watch.pids[2]
            assert not Path(f"/proc/{watch.pids[0]}").exists(), "the child that died late was not collected"
        finally:
            monkeypatch.undo()
            for pid in filter(is_alive, watch.pids):
                os.kill(pid, signal.SIGKILL)


async def test_a_lost_gpu_keeps_its_name_and_comes_back_by_a_new_handle(tmp_path: Path) -> None:
    async with watching(tmp_path) as watch:
        await watch.sample()
        watch.stub.gpu(2, ret=15)
        gone = await watch.gpu(2, lambda gpu: gpu.error)
        assert (gone.error, gone.pci, gone.uuid[-1], gone.temperature) == (15, PCI_2, "2", None)
        assert watch.samples[-1].gpus[3].error == 0 and watch.samples[-1].gpus[3].temperature == 40
        watch.stub.gpu(2, ret=0, epoch=1)
        assert (await watch.gpu(2, lambda gpu: not gpu.error)).temperature == 40
    assert watch.silences == []


async def test_reset_required_without_xid(tmp_path: Path) -> None:
    async with watching(tmp_path) as watch:
        await watch.sample()
        watch.stub.gpu(0, ret=16)
        assert (await watch.gpu(0, lambda gpu: gpu.error)).error == 16
        watch.stub.gpu(0, ret=0)
        await watch.gpu(0, lambda gpu: not gpu.error)
        assert watch.events == []


async def test_init_mismatch_is_retried_in_new_process(tmp_path: Path) -> None:
    stub = Scenario(tmp_path)
    stub.configure(init=18)
    async with watching(tmp_path, stub=stub) as watch:
        sample = await watch.sample()
        assert (sample.error, sample.gpus, "MISMATCH" in sample.error_text) == (18, (), True)
        assert MonitorChanged(False) not in [MonitorChanged(change.up) for change in watch.changes]
        await watch.sample()
        stub.configure(init=0)
        assert (await watch.sample(lambda sample: not sample.error)).gpus[0].uuid
        assert len(watch.pids) > 1


async def test_missing_library_is_reported(tmp_path: Path) -> None:
    async with watching(tmp_path, library=str(tmp_path / "libnvidia-ml.so.1")) as watch:
        assert (await watch.sample()).error == 12


async def test_a_driver_without_the_recovery_action_leaves_it_unknown(tmp_path: Path) -> None:
    async with watching(tmp_path) as watch:
        watch.stub.gpu(0, action_ret=3)
        gpu = await watch.gpu(0, lambda gpu: gpu.recovery_action is None)
        assert gpu.missing == {"recovery_action": "NOT_SUPPORTED"} and gpu.error == 0


async def test_a_recovery_action_is_seen_to_come_and_to_go(tmp_path: Path) -> None:
    async with watching(tmp_path) as watch:
        assert (await watch.gpu(5)).recovery_action == 0
        watch.stub.gpu(5, action=4)
        await watch.gpu(5, lambda gpu: gpu.recovery_action == 4)
        watch.stub.gpu(5, action=0)
        await watch.gpu(5, lambda gpu: gpu.recovery_action == 0)


async def test_not_supported_everywhere_is_no_fault(tmp_path: Path) -> None:
    stub = Scenario(tmp_path)
    stub.configure(notsupported="all")
    async with watching(tmp_path, stub=stub) as watch:
        gpu = await watch.gpu(7)
        assert (gpu.error, gpu.uuid[-1], gpu.memory_used, gpu.rows_failed) == (0, "7", None, None)
        assert set(gpu.missing.values()) == {"NOT_SUPPORTED"} and len(gpu.missing) > 20
    assert watch.silences == [] and watch.changes == [MonitorChanged(True)]


async def test_a_missing_symbol_is_a_missing_answer(tmp_path: Path) -> None:
    without = ("nvmlDeviceGetFieldValues", "nvmlDeviceGetMemoryInfo_v2", "nvmlDeviceGetTemperatureV")
    async with watching(tmp_path, library=str(library(*without))) as watch:
        gpu = await watch.gpu(0)
        assert gpu.recovery_action is None and gpu.missing["recovery_action"] == "FUNCTION_NOT_FOUND"
        assert (gpu.memory_used, gpu.temperature) == (1 << 30, 40), "the older calls stand in"


async def test_an_xid_event_comes_before_the_gpu_is_lost(tmp_path: Path) -> None:
    async with watching(tmp_path) as watch:
        await watch.sample()
        watch.stub.event(2, 8, 79)
        await watch.until(lambda: watch.events)
        watch.stub.gpu(2, ret=15)
        await watch.gpu(2, lambda gpu: gpu.error == 15)
        (event,) = watch.events
        assert (event.xid, event.pci, event.gi, event.count) == (79, PCI_2, None, 1)
        assert event.uuid.endswith("2") and abs(event.at - time.time()) < 30


async def test_an_event_of_another_kind_has_no_xid(tmp_path: Path) -> None:
    async with watching(tmp_path) as watch:
        watch.stub.event(1, 0x10, 0)
        await watch.until(lambda: watch.events)
        assert (watch.events[0].kind, watch.events[0].xid) == (0x10, None)


async def test_event_flood_is_coalesced(tmp_path: Path) -> None:
    async with watching(tmp_path) as watch:
        await watch.sample()
        watch.stub.event(0, 8, 31, times=1500)
        watch.stub.event(1, 8, 48)
        await watch.until(lambda: any(event.xid == 48 for event in watch.events))
        await watch.until(lambda: sum(event.count for event in watch.events if event.xid == 31) == 1500)
        assert len(watch.events) < 40
        await watch.sample()
    assert watch.silences == []


async def test_failed_event_wait_blames_no_gpu(tmp_path: Path) -> None:
    with capture_logs() as logs:
        async with watching(tmp_path) as watch:
            await watch.sample()
            watch.stub.configure(wait=15)
            await watch.until(lambda: logs)
            assert all(gpu.error == 0 for gpu in (await watch.sample()).gpus)
            watch.stub.forget("wait")
            watch.stub.event(0, 8, 13)
            await watch.until(lambda: watch.events)
            assert watch.changes == [MonitorChanged(True)]
    assert [entry["event"] for entry in logs] == ["GPU_IS_LOST", "NVML events are available again"]


async def test_waits_that_end_too_early_do_not_spin(tmp_path: Path) -> None:
    async with watching(tmp_path, interval=5.0) as watch:
        watch.stub.configure(early=1)
        await watch.sample()
        before = Path(f"/proc/{watch.monitor.pid}/stat").read_text().split()[13:15]
        end = time.monotonic() + 1.0
        await watch.until(lambda: time.monotonic() > end)
        after = Path(f"/proc/{watch.monitor.pid}/stat").read_text().split()[13:15]
        spent = (sum(map(int, after)) - sum(map(int, before))) / os.sysconf("SC_CLK_TCK")
        assert spent < 0.5, f"{spent} s of CPU in one second"


async def test_gpu_count_changes_are_followed(tmp_path: Path) -> None:
    async with watching(tmp_path, count=0) as watch:
        assert (await watch.sample()).gpus == ()
        watch.stub.configure(count=4)
        assert len((await watch.sample(lambda sample: sample.gpus)).gpus) == 4
        watch.stub.configure(count=3)
        assert len((await watch.sample(lambda sample: len(sample.gpus) != 4)).gpus) == 3
    assert watch.silences == [] and len(watch.pids) == 1


async def test_quiet_gpu_is_sampled_only_on_request(tmp_path: Path) -> None:
    async with watching(tmp_path) as watch:
        await watch.sample()
        watch.monitor.quiet(PCI_2, 60.0)
        gpu = await watch.gpu(2, lambda gpu: gpu.missing)
        assert (gpu.missing, gpu.temperature, gpu.pci) == ({"all": "QUIET"}, None, PCI_2)
        watch.monitor.request_sample([PCI_2])
        assert (await watch.gpu(2, lambda gpu: not gpu.missing)).temperature == 40


async def test_sample_requests_are_answered_at_once(tmp_path: Path) -> None:
    async with watching(tmp_path, interval=60.0) as watch:
        await watch.sample()
        for action in (1, 2, 3):
            watch.stub.gpu(0, action=action)
            for _ in range(5):
                watch.monitor.request_sample()
            await watch.gpu(0, lambda gpu, action=action: gpu.recovery_action == action)  # type: ignore[misc]
        assert len(watch.samples) < 12
        watch.stub.sleeps(MEMORY, 0.1)
        watch.monitor.request_sample()
        await asyncio.sleep(0.4)  # it is in the middle of that look, and past the first GPU
        watch.stub.gpu(0, action=5)
        watch.monitor.request_sample()
        await watch.gpu(0, lambda gpu: gpu.recovery_action == 5)


async def test_unanswered_sample_request_times_out(tmp_path: Path) -> None:
    async with watching(tmp_path, interval=60.0, sample_deadline=1.5) as watch:
        await watch.sample()
        watch.stub.sleeps(MEMORY, 60.0)
        watch.monitor.request_sample()
        await watch.until(lambda: watch.silences)
        assert watch.silences[0].seconds == 1.5, "by its deadline, and not at the next look"


async def test_killed_child_is_replaced(tmp_path: Path) -> None:
    async with watching(tmp_path) as watch:
        await watch.sample()
        os.kill(watch.monitor.pid, signal.SIGKILL)
        await watch.until(lambda: len(watch.changes) == 3)
        assert [change.up for change in watch.changes] == [True, False, True]
        assert "signal 9" in watch.changes[1].why and watch.silences == []


@pytest.mark.parametrize(
    "words",
    ["print('hello')", "print('x' * (3 << 20), end='', flush=True)", "import sys; sys.exit('no such thing')"],
)
async def test_child_with_invalid_output_is_killed(tmp_path: Path, words: str) -> None:
    program = tmp_path / "python"
    program.write_text(f'#!/bin/sh\nexec python3 -u -c "{words}; import time; time.sleep(60)"\n')
    program.chmod(0o755)
    async with watching(tmp_path, python=str(program)) as watch:
        await watch.until(lambda: watch.changes)
        assert not watch.changes[0].up and watch.changes[0].why and watch.samples == []
    assert not any(map(is_alive, watch.pids))


async def test_missing_interpreter_is_reported(tmp_path: Path) -> None:
    async with watching(tmp_path, python=str(tmp_path / "nothing")) as watch:
        await watch.until(lambda: watch.changes)
        assert "cannot be started" in watch.changes[0].why


async def test_a_paused_monitor_has_no_child_and_goes_on_by_itself(tmp_path: Path) -> None:
    async with watching(tmp_path) as watch:
        await watch.sample()
        pid = watch.monitor.pid
        watch.monitor.pause(2.0)
        await watch.until(lambda: not is_alive(pid))
        assert not all(change.up for change in watch.changes)
        await watch.sample()


async def test_stop_kills_hung_child(tmp_path: Path) -> None:
    async with watching(tmp_path) as watch:
        await watch.sample()
        watch.stub.sleeps(MEMORY, 60.0)
        pid = watch.monitor.pid
    assert not is_alive(pid)


def test_a_child_whose_parent_is_killed_ends_though_its_driver_hangs(tmp_path: Path) -> None:
    stub = Scenario(tmp_path)
    stub.sleeps("nvmlInitWithFlags", 60.0)
    argv = [sys.executable, "-m", "infctl_daemon.gpu.nvml_child", "--library", str(library())]
    code = f"import subprocess, time; p = subprocess.Popen({argv!r}, stdin=subprocess.PIPE)\nprint(p.pid, flush=True)\n"
    parent = subprocess.Popen(
        [sys.executable, "-c", code + "time.sleep(60)"],
        stdout=subprocess.PIPE,
        text=True,
        env={**os.environ, **stub.env},
    )
    assert parent.stdout is not None
    with parent.stdout:
        child = int(parent.stdout.readline())
    time.sleep(0.5)
    assert is_alive(child)
    parent.kill()
    parent.wait(10)
    end = time.monotonic() + 45
    while is_alive(child):
        assert time.monotonic() < end, "the child outlives its parent"
        time.sleep(0.02)
