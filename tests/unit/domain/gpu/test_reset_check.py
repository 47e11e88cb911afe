"""Each precondition for an automatic GPU reset."""

from __future__ import annotations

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


def one(fault_class: FaultClass, **more: object) -> Finding:
    found = Finding("f1", PCI, "xid-95", fault_class, Source.KERNEL_LOG, "line", 1.0, 1.0, "boot")
    return replace(found, **more)  # type: ignore[arg-type]


def view(*findings: Finding) -> GpuView:
    return GpuView(PCI, "GPU-1", 0, "H200", GpuState.RESET, "xid-95", "", "", True, findings)


def test_where_everything_holds_it_may() -> None:
    assert refuse(FREE, GOOD) == ""


@pytest.mark.parametrize(
    ("sample", "grounds", "why"),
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
def test_one_missing_condition_forbids_it_and_is_named(
    sample: GpuSample | None, grounds: ResetConditions, why: str
) -> None:
    assert why in refuse(sample, grounds)


def test_shared_switches_forbid_nothing_on_a_node_that_does_nothing() -> None:
    assert refuse(FREE, replace(GOOD, switches=True)) == ""


@pytest.mark.parametrize(
    ("findings", "found"),
    [
        ((one(FaultClass.RESET),), "f1"),
        ((one(FaultClass.DRAIN_RESET),), "f1"),
        ((), ""),
        ((one(FaultClass.INFO),), ""),
        ((one(FaultClass.REBOOT),), ""),
        ((one(FaultClass.RESET), one(FaultClass.HW, id="f2")), ""),
        ((one(FaultClass.RESET, settled=False),), ""),
        ((one(FaultClass.RESET, pci=""),), ""),
    ],
)
def test_only_what_a_reset_answers_is_answered_by_one(findings: tuple[Finding, ...], found: str) -> None:
    assert wanted(view(*findings)) == found


def test_a_processor_that_names_a_hypervisor_is_a_virtual_one(tmp_path: Path) -> None:
    file = tmp_path / "cpuinfo"
    file.write_text("flags\t\t: fpu vme hypervisor lahf_lm\n")
    assert is_virtual(file)
    file.write_text("flags\t\t: fpu vme lahf_lm\n")
    assert not is_virtual(file)
    assert is_virtual(tmp_path / "nothing"), "what cannot be read forbids"
