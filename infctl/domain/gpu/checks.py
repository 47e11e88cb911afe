"""Health checks on one GPU sample; each result is ok, bad or unknown.

An unsupported field is ok. An unreadable one is unknown and changes nothing. Corrected errors and utilisation are not
evidence, and a counter that decreased was reset.
"""

from __future__ import annotations

from dataclasses import dataclass, fields, replace

from infctl.domain.gpu.sample import NOT_SUPPORTED, CheckResult, GpuSample
from infctl.domain.gpu.types import FaultClass

HELD = 300.0  # seconds that throttling or an incomplete fabric must last
_SLOW = {0x8: "hardware slow-down", 0x40: "hardware thermal slow-down", 0x80: "power brake"}
_COMPLETE = 3
# two bits each: 1 is yes, 2 is no, 0 is not supported
_TROUBLES = {0: "degraded bandwidth", 2: "route recovery", 4: "route unhealthy", 6: "access timeout recovery"}
# fields carried over from the previous sample when missing
_KEPT = {
    "uuid",
    "name",
    "memory_total",
    "ecc_volatile_uncorrected",
    "nvlink_errors",
    "nvlinks",
    "nvlinks_up",
    "mig_instances",
}


@dataclass(frozen=True, slots=True)
class Check:
    """A bad result opens the finding `key` after `hold` seconds. If it `fades`, two good samples in a row close it."""

    key: str
    answer: CheckResult
    fault_class: FaultClass
    why: str = ""
    hold: float = 0.0
    blocks_start: bool = False
    fades: bool = False


def judge(sample: GpuSample, before: GpuSample | None = None) -> tuple[Check, ...]:
    """Run all checks except those that the driver reports itself (lost, reset required, recovery action)."""
    info = FaultClass.INFO
    hw = FaultClass.HW
    return (
        _flag("rows-failed", sample, "rows_failed", hw, "a row of memory could not be remapped"),
        _flag("rows-pending", sample, "rows_pending", info, "remapped rows become active at the next reset"),
        _flag("pages-pending", sample, "retired_pending", info, "retired pages become active at the next reset"),
        _rising(
            "ecc-uncorrected",
            sample,
            before,
            "ecc_volatile_uncorrected",
            FaultClass.DRAIN_RESET,
            "uncorrected memory errors",
        ),
        _rising("nvlink", sample, before, "nvlink_errors", info, "NVLink errors"),
        _links(sample, before),
        _fabric(sample),
        _width(sample),
        _throttled(sample),
    )


def remember(sample: GpuSample, before: GpuSample | None) -> GpuSample:
    """Fill the missing fields of `sample` from `before`."""
    if before is None:
        return sample
    silent = {
        f.name: getattr(before, f.name)
        for f in fields(GpuSample)
        if f.name in _KEPT and getattr(sample, f.name) in (None, "")
    }
    if sample.nvlinks_up is not None and before.nvlinks_up is not None:
        silent["nvlinks_up"] = max(sample.nvlinks_up, before.nvlinks_up)  # the highest count seen
    return replace(sample, **silent) if silent else sample


def _absent(sample: GpuSample, name: str) -> CheckResult:
    return CheckResult.OK if sample.missing.get(name) == NOT_SUPPORTED else CheckResult.UNKNOWN


def _flag(key: str, sample: GpuSample, name: str, fault_class: FaultClass, why: str) -> Check:
    value = getattr(sample, name)
    if value is None:
        return Check(key, _absent(sample, name), fault_class)
    return Check(key, CheckResult.BAD if value else CheckResult.OK, fault_class, why)


def _rising(
    key: str, sample: GpuSample, before: GpuSample | None, name: str, fault_class: FaultClass, what: str
) -> Check:
    value = getattr(sample, name)
    if value is None:
        return Check(key, _absent(sample, name), fault_class)
    old = None if before is None else getattr(before, name)
    if old is None or value <= old:
        return Check(key, CheckResult.OK, fault_class)
    return Check(key, CheckResult.BAD, fault_class, f"{what} went from {old} to {value}")


def _links(sample: GpuSample, before: GpuSample | None) -> Check:
    """Check whether fewer NVLinks are up than before."""
    key = "nvlink-down"
    info = FaultClass.INFO
    if sample.nvlinks_up is None:
        return Check(key, _absent(sample, "nvlinks_up"), info)
    had = 0 if before is None else before.nvlinks_up or 0
    down = sample.nvlinks_up < had
    return Check(key, CheckResult.BAD if down else CheckResult.OK, info, f"{sample.nvlinks_up} of {had} NVLinks are up")


def _fabric(sample: GpuSample) -> Check:
    def check(answer: CheckResult, why: str = "", hold: float = 0.0) -> Check:
        return Check("fabric", answer, FaultClass.INFO, why, hold, blocks_start=True, fades=True)

    if sample.fabric_state is None:
        return check(_absent(sample, "fabric_state"))
    if sample.fabric_state == 0:
        return check(CheckResult.OK)
    if sample.fabric_state != _COMPLETE:
        words = {1: "has not been started", 2: "is being set up"}
        return check(
            CheckResult.BAD, f"the NVLink fabric {words.get(sample.fabric_state, 'is in an unknown state')}", HELD
        )
    if sample.fabric_status:
        return check(CheckResult.BAD, f"the NVLink fabric was set up with status {sample.fabric_status}")
    troubles = fabric_troubles(sample.fabric_health or 0, sample.fabric_summary)
    return check(
        CheckResult.BAD if troubles else CheckResult.OK, f"NVLink fabric: {', '.join(troubles)}" if troubles else ""
    )


def fabric_troubles(mask: int, summary: int | None = None) -> tuple[str, ...]:
    """Decode the fabric health mask and summary; good and unsupported fields yield nothing."""
    found = [what for shift, what in _TROUBLES.items() if (mask >> shift) & 3 == 1]
    configuration = (mask >> 8) & 15
    if configuration >= 2:
        found.append(f"incorrect configuration ({configuration})")
    if (mask >> 12) & 3 == 2:
        found.append("no partition assigned")
    return tuple(found or (["unhealthy"] if summary == 2 else []))


def _width(sample: GpuSample) -> Check:
    """Check only the link width: the speed drops whenever the GPU is idle."""
    key = "pcie-width"
    info = FaultClass.INFO
    now = sample.pcie_width
    most = sample.pcie_width_max
    if now is None or most is None:
        return Check(key, _absent(sample, "pcie_width" if now is None else "pcie_width_max"), info)
    narrow = now < most and not sample.unified_memory  # such a GPU reaches the CPU over NVLink
    return Check(key, CheckResult.BAD if narrow else CheckResult.OK, info, f"PCIe link uses {now} of {most} lanes")


def _throttled(sample: GpuSample) -> Check:
    key = "throttled"
    info = FaultClass.INFO
    if sample.clock_reasons is None:
        return Check(key, _absent(sample, "clock_reasons"), info)
    words = [word for bit, word in _SLOW.items() if sample.clock_reasons & bit]
    return Check(key, CheckResult.BAD if words else CheckResult.OK, info, f"clocks throttled: {', '.join(words)}", HELD)
