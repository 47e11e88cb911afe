"""Each precondition for an automatic GPU reset."""

from dataclasses import replace
from pathlib import Path

import pytest

from infctl.domain.gpu.findings.model import Finding, Source
from infctl.domain.gpu.reset_check import ResetConditions, refuse, wanted
from infctl.domain.gpu.sample import GpuSample, Owner
from infctl.domain.gpu.status import GpuView
from infctl.domain.gpu.types import FaultClass, GpuState
from infctl_daemon.gpu.reset import is_virtual

PCI = "00000000:10:00"
FREE = GpuSample(0, PCI, owners=())
GOOD = ResetConditions(enabled=True, per_day=1, done=0, used=(), idle=True, virtual=False, switches=False, tool=True)


def make_finding(fault_class: FaultClass, **changes: object) -> Finding:
    finding = Finding("f1", PCI, "xid-95", fault_class, Source.KERNEL_LOG, "line", 1.0, 1.0, "boot")
    return replace(finding, **changes)  # type: ignore[arg-type]


def view(*findings: Finding) -> GpuView:
    return GpuView(PCI, "GPU-1", 0, "H200", GpuState.RESET, "xid-95", "", "", True, findings)


def test_reset_is_allowed() -> None:
    assert refuse(FREE, GOOD) == ""


@pytest.mark.parametrize(
    ("sample", "conditions", "why"),
    [
        (FREE, replace(GOOD, enabled=False), "operator"),
        (FREE, replace(GOOD, done=1), "within a day"),
        (FREE, replace(GOOD, used=("a",)), "a is still using it"),
        (None, GOOD, "unknown whether"),
        (replace(FREE, owners=None), GOOD, "unknown whether"),
        (replace(FREE, owners=(Owner(7),)), GOOD, "process 7"),
        (replace(FREE, mig=True), GOOD, "MIG"),
        (FREE, replace(GOOD, virtual=True), "virtual machine"),
        (FREE, replace(GOOD, switches=True, idle=False), "NVSwitches"),
        (FREE, replace(GOOD, tool=False), "nvidia-smi"),
    ],
)
def test_refusal_names_missing_condition(sample: GpuSample | None, conditions: ResetConditions, why: str) -> None:
    assert why in refuse(sample, conditions)


def test_idle_node_may_reset_despite_nvswitches() -> None:
    assert refuse(FREE, replace(GOOD, switches=True)) == ""


@pytest.mark.parametrize(
    ("findings", "expected"),
    [
        ((make_finding(FaultClass.RESET),), "f1"),
        ((make_finding(FaultClass.DRAIN_RESET),), "f1"),
        ((), ""),
        ((make_finding(FaultClass.INFO),), ""),
        ((make_finding(FaultClass.REBOOT),), ""),
        ((make_finding(FaultClass.RESET), make_finding(FaultClass.HW, id="f2")), ""),
        ((make_finding(FaultClass.RESET, settled=False),), ""),
        ((make_finding(FaultClass.RESET, pci=""),), ""),
    ],
)
def test_reset_is_wanted_only_if_it_helps(findings: tuple[Finding, ...], expected: str) -> None:
    assert wanted(view(*findings)) == expected


def test_virtual_machine_detection(tmp_path: Path) -> None:
    file = tmp_path / "cpuinfo"
    file.write_text("flags\t\t: fpu vme hypervisor lahf_lm\n")
    assert is_virtual(file)
    file.write_text("flags\t\t: fpu vme lahf_lm\n")
    assert not is_virtual(file)
    assert is_virtual(tmp_path / "nothing"), "what cannot be read forbids"
