"""Doctor checks on NVML samples, fake /proc and /sys trees, and kernel log files."""

import os
import sys
import time
from dataclasses import replace
from pathlib import Path

import pytest

from infctl.domain.gpu.checks import fabric_troubles
from infctl.domain.gpu.kernel.line import KernelLine, LineKind
from infctl.domain.gpu.sample import NOT_SUPPORTED, CheckResult, GpuSample, NodeSample, Owner
from infctl.domain.gpu.types import FaultClass
from infctl.domain.gpu.xid.meaning import XidMeaning
from infctl_daemon.gpu import doctor, doctor_sample
from infctl_daemon.gpu.canary import run_level2
from infctl_daemon.gpu.doctor_checks import DoctorCheck, gpu_checks, library_checks
from infctl_daemon.gpu.doctor_host import (
    HostFacts,
    HostRoots,
    PciDevices,
    StuckHolder,
    collect,
    count_check,
    driver_check,
    holder_checks,
    manager_check,
    on_bus,
)
from infctl_daemon.gpu.doctor_log import count_lines, kernel_lines, log_checks, unreadable

PCI = "00000000:1b:00"
OK = CheckResult.OK
BAD = CheckResult.BAD
UNKNOWN = CheckResult.UNKNOWN
HEALTHY = GpuSample(
    0, PCI, "GPU-a", "H200", memory_total=150 * 2**30, memory_used=2**29, owners=(), ecc_mode=True,
    ecc_volatile_corrected=3, ecc_volatile_uncorrected=0, ecc_aggregate_uncorrected=0, rows_corrected=1,
    rows_uncorrected=0, rows_pending=False, rows_failed=False, recovery_action=0, nvlinks=18, nvlinks_up=18,
    pcie_width=16, pcie_width_max=16, temperature=40, temperature_slowdown=90, clock_reasons=1, fabric_state=3,
    fabric_status=0, fabric_health=0x11AA, persistence=True, mig=False,
)  # fmt: skip


def answers(gpu: GpuSample, pids: frozenset[int] = frozenset()) -> dict[str, CheckResult]:
    return {check.check: check.answer for check in gpu_checks(gpu, pids)}


def worst(checks: list[DoctorCheck]) -> CheckResult:
    results = {check.answer for check in checks}
    return BAD if BAD in results else UNKNOWN if UNKNOWN in results else OK


def test_a_healthy_gpu_is_ok_in_every_check() -> None:
    assert set(answers(HEALTHY).values()) == {OK}
    assert len(answers(HEALTHY)) == 12


@pytest.mark.parametrize(
    ("changes", "check", "answer"),
    [
        ({"recovery_action": 1}, "recovery-action", BAD),
        ({"recovery_action": 4}, "recovery-action", BAD),
        ({"recovery_action": 99}, "recovery-action", BAD),
        ({"recovery_action": None}, "recovery-action", UNKNOWN),
        ({"rows_pending": True}, "rows", BAD),
        ({"rows_failed": True}, "rows", BAD),
        ({"retired_pending": True}, "rows", BAD),
        ({"ecc_volatile_uncorrected": 1}, "ecc", BAD),
        ({"ecc_volatile_corrected": 10**6}, "ecc", OK),
        ({"ecc_aggregate_uncorrected": 4}, "ecc", OK),
        ({"fabric_state": 2}, "fabric", BAD),
        ({"fabric_status": 5}, "fabric", BAD),
        ({"fabric_health": 0x11A9}, "fabric", BAD),
        ({"memory_used": 80 * 2**30}, "memory", BAD),
        ({"memory_used": 80 * 2**30, "owners": (Owner(7),)}, "memory", OK),
        ({"memory_used": 80 * 2**30, "owners": (Owner(8),)}, "memory", UNKNOWN),
        ({"clock_reasons": 0x08}, "throttle", UNKNOWN),
        ({"clock_reasons": 0x04}, "throttle", OK),
        ({"temperature": 91}, "temperature", BAD),
        ({"pcie_width": 8}, "pcie-width", BAD),
        ({"nvlinks_up": 17}, "nvlink", UNKNOWN),
        ({"persistence": False}, "persistence", OK),
        ({"error": 15}, "gpu", BAD),
        ({"error": 16}, "gpu", BAD),
        ({"error": 999}, "gpu", UNKNOWN),
    ],
    ids=str,
)
def test_each_fault_shows_in_its_check(changes: dict[str, object], check: str, answer: CheckResult) -> None:
    results = answers(replace(HEALTHY, **changes), frozenset({7}))  # type: ignore[arg-type]
    assert results.pop(check) is answer
    assert set(results.values()) <= {OK}


def test_what_is_not_supported_is_listed_once_and_never_bad() -> None:
    names = ("ecc_mode", "rows_failed", "fabric_state", "temperature", "clock_reasons", "owners", "recovery_action")
    bare = GpuSample(0, PCI, missing={**dict.fromkeys(names, NOT_SUPPORTED), "power": "TIMEOUT"})
    checks = {check.check: check for check in gpu_checks(bare, frozenset())}
    assert {name: check.answer for name, check in checks.items()} == {
        "gpu": OK,
        "recovery-action": UNKNOWN,
        "not-supported": UNKNOWN,
        "not-answered": UNKNOWN,
    }
    assert "ecc_mode" in checks["not-supported"].message
    assert checks["not-answered"].message == "power (TIMEOUT)"


@pytest.mark.parametrize(
    ("mask", "faults"),
    [
        (0xAA, []),  # four problems, each of them denied
        (0, []),
        (0xA9, ["degraded bandwidth"]),
        (0x9A, ["route unhealthy"]),
        (0x1AA, []),  # configuration: none is wrong
        (0x3AA, ["incorrect configuration (3)"]),
        (0x11AA, []),  # a partition is assigned
        (0x21AA, ["no partition assigned"]),
    ],
)
def test_fabric_health_mask(mask: int, faults: list[str]) -> None:
    assert fabric_troubles(mask) == tuple(faults)


@pytest.mark.parametrize(
    ("sample", "kernel", "check", "answer"),
    [
        (NodeSample(0, library="13.580.65.06", driver="580.65.06"), "580.65.06", "driver-mismatch", OK),
        (NodeSample(0, library="13.580.82.07", driver=""), "580.65.06", "driver-mismatch", BAD),
        (NodeSample(0, error=18, error_text="Driver/library version mismatch"), "580.65.06", "driver-mismatch", BAD),
        (NodeSample(0, error=9), "", "nvml", BAD),
        (NodeSample(0, error=12), "", "nvml", UNKNOWN),
        (NodeSample(0, error=12), "580.65.06", "nvml", BAD),
        (NodeSample(0, error=12, error_text="nvidia-ml-py is not installed"), "580.1.1", "nvml", UNKNOWN),
        (NodeSample(0, error=999), "580.65.06", "nvml", BAD),
    ],
)
def test_nvml_as_a_whole(sample: NodeSample, kernel: str, check: str, answer: CheckResult) -> None:
    assert {c.check: c.answer for c in library_checks(sample, kernel)}[check] is answer


def host(folder: Path, devices: dict[str, tuple[str, str]], version: str = "") -> HostRoots:
    for address, (vendor, kind) in devices.items():
        at = folder / "sys/bus/pci/devices" / address
        at.mkdir(parents=True)
        (at / "vendor").write_text(vendor + "\n")
        (at / "class").write_text(kind + "\n")
    (folder / "dev").mkdir()
    if version:
        (folder / "proc/driver/nvidia").mkdir(parents=True)
        (folder / "proc/driver/nvidia/version").write_text(version)
    return HostRoots(folder / "proc", folder / "sys", folder / "dev")


def test_a_bus_is_read_for_gpus_switches_and_those_given_away(tmp_path: Path) -> None:
    roots = host(
        tmp_path,
        {
            "0000:1b:00.0": ("0x10de", "0x030200"),
            "0000:1c:00.0": ("0x10de", "0x030000"),
            "0000:05:00.0": ("0x10de", "0x068000"),
            "0000:1b:00.1": ("0x10de", "0x040300"),  # its sound
            "0000:00:02.0": ("0x8086", "0x030000"),
        },
        "NVRM version: NVIDIA UNIX Open Kernel Module for x86_64  580.65.06  Release Build\nGCC version: gcc 13.2.0",
    )
    (tmp_path / "sys/bus/pci/devices/0000:1c:00.0/driver").symlink_to("../../drivers/vfio-pci")
    assert on_bus(roots) == PciDevices((PCI,), ("00000000:1c:00",), ("00000000:05:00",))
    facts = collect(roots)
    assert (facts.driver, driver_check(facts).answer) == ("580.65.06", OK)
    assert driver_check(replace(facts, driver="")).answer is BAD
    assert os.getpid() in facts.pids


def test_a_folder_that_is_no_host_has_nothing(tmp_path: Path) -> None:
    facts = collect(HostRoots(tmp_path, tmp_path, tmp_path))
    assert (facts.bus, facts.driver, facts.nodes) == (PciDevices(), "", 0)


def test_a_gpu_of_the_bus_that_nvml_does_not_know_is_named() -> None:
    facts = HostFacts(PciDevices((PCI, "00000000:1c:00")))
    check = count_check(facts, NodeSample(0, gpus=(HEALTHY,)))
    assert (check.answer, "00000000:1c:00" in check.message, PCI in check.message) == (BAD, True, False)
    assert count_check(facts, NodeSample(0, gpus=(HEALTHY, replace(HEALTHY, pci="00000000:1c:00")))).answer is OK
    # a container that was given one of two
    assert count_check(replace(facts, nodes=1), NodeSample(0, gpus=(HEALTHY,))).answer is UNKNOWN


def test_the_fabric_manager_is_asked_for_only_beside_a_switch() -> None:
    assert manager_check(HostFacts(PciDevices((PCI,))), None) == []
    switched = HostFacts(PciDevices((PCI,), (), ("00000000:05:00",)))
    assert manager_check(switched, None)[0].answer is BAD
    assert manager_check(replace(switched, manager=True), None)[0].answer is OK
    assert manager_check(switched, NodeSample(0, gpus=(HEALTHY,)))[0].answer is UNKNOWN


def test_a_process_that_hangs_in_the_driver_is_named() -> None:
    checks = holder_checks(HostFacts(holders=(StuckHolder(4, "python", "D", "nv_wait"), StuckHolder(5, "sglang", "Z"))))
    assert [(c.answer, c.message) for c in checks] == [
        (BAD, "python (pid 4) in state D in nv_wait"),
        (BAD, "sglang (pid 5) in state Z"),
    ]


def explain(line: KernelLine) -> XidMeaning:
    known = {79: FaultClass.REBOOT, 31: FaultClass.APP}
    number = line.xid or 0
    if number in known:
        return XidMeaning(number, "known", known[number])
    return XidMeaning(number, "", FaultClass.UNKNOWN, origin="unknown")


def parse(text: str) -> KernelLine | None:
    kind, _, number = text.partition(" ")
    return KernelLine(LineKind(kind), PCI, int(number) if number else None) if kind in set(LineKind) else None


def test_a_log_is_counted_and_judged_by_what_the_driver_says_now() -> None:
    counted = count_lines(
        ["xid 79", "noise", "xid 31", "xid 31", "xid 31", "xid 4711", "gpu_lost", "api_mismatch"], parse
    )
    assert [(t.line.xid, t.count) for t in counted] == [(79, 1), (31, 3), (4711, 1), (None, 1), (None, 1)]
    now = log_checks(counted, None, explain)
    assert [c.answer for c in now] == [BAD, OK, UNKNOWN, BAD, UNKNOWN]
    assert "3 times" in now[1].message
    settled = log_checks(counted, NodeSample(0, gpus=(HEALTHY,)), explain)
    assert [c.answer for c in settled] == [UNKNOWN, OK, UNKNOWN, UNKNOWN, UNKNOWN]
    asks = log_checks(counted, NodeSample(0, gpus=(replace(HEALTHY, recovery_action=2),)), explain)
    assert [c.answer for c in asks] == [BAD, OK, UNKNOWN, BAD, UNKNOWN]


def test_a_storm_of_numbers_is_counted_in_bounded_memory() -> None:
    assert len(count_lines((f"xid {n}" for n in range(50_000)), parse)) <= 1024


def test_kernel_lines_stops_at_end(tmp_path: Path) -> None:
    read_end, write_end = os.pipe2(os.O_DIRECT)
    try:
        os.write(write_end, b"4,1,2,-;xid 79\n SUBSYSTEM=pci\n")
        os.write(write_end, b"4,2,3,-;xid 31\n")
        path = Path(f"/proc/self/fd/{read_end}")
        assert list(kernel_lines(path, time.monotonic() + 5)) == ["4,1,2,-;xid 79", "4,2,3,-;xid 31"]
    finally:
        os.close(read_end)
        os.close(write_end)


def test_a_log_that_cannot_be_read_is_unknown(tmp_path: Path) -> None:
    with pytest.raises(OSError) as caught:
        list(kernel_lines(tmp_path / "none", time.monotonic()))
    assert unreadable(tmp_path / "none", caught.value).answer is UNKNOWN


@pytest.mark.parametrize(
    ("out", "found"),
    [
        (b"", None),
        (b'junk\n[1]\n{"kind":"sample","sample":7}\n{"kind":"init","error":0}\n', None),
        (b'{"kind":"sample","sample":{"at":1.0}}', None),  # cut
        (b'{"kind":"init","error":18,"text":"mismatch"}\n', (18, "mismatch")),
        (b'{"kind":"sample","sample":{"at":1.0,"gpus":[{"index":0,"pci":"00000000:1b:00"}]}}\n', (0, "")),
    ],
)
def test_nvml_child_output_is_validated(out: bytes, found: tuple[int, str] | None) -> None:
    sample = doctor_sample.read(out)
    assert (sample and (sample.error, sample.error_text)) == found


@pytest.mark.parametrize(
    ("torch", "hinted"),
    [
        ("raise ImportError('no')", True),
        ("class version: cuda = None", True),
        ("class version: cuda = '12'\nclass cuda:\n def init(): raise RuntimeError('torch: out of memory')", False),
    ],
    ids=["missing", "cpu build", "out of memory"],
)
async def test_another_interpreter_is_suggested_only_if_torch_is_unusable(tmp_path: Path, torch: str, hinted: bool):
    (tmp_path / "torch.py").write_text(torch)
    result = await run_level2(sys.executable, ("GPU-a",), 60.0, env={"PYTHONPATH": str(tmp_path)})
    (check,) = doctor._canary_checks(result, {})
    assert (check.answer, "--python" in check.hint) == (CheckResult.UNKNOWN, hinted)
