"""Health checks on one GPU sample; each result is ok, bad or unknown.

An unsupported field is ok. An unreadable one is unknown and changes nothing. Corrected errors and utilisation are not
evidence, and a counter that decreased was reset.
"""

from dataclasses import dataclass, fields, replace

from infctl.domain.gpu.sample import NOT_SUPPORTED, CheckResult, GpuSample
from infctl.domain.gpu.types import FaultClass

LASTING_SECONDS = 300.0  # seconds that throttling or an incomplete fabric must last
_THROTTLE_REASONS = {0x8: "hardware slow-down", 0x40: "hardware thermal slow-down", 0x80: "power brake"}
_FABRIC_COMPLETE = 3
# two bits each: 1 is yes, 2 is no, 0 is not supported
_FABRIC_TROUBLES = {0: "degraded bandwidth", 2: "route recovery", 4: "route unhealthy", 6: "access timeout recovery"}
# fields carried over from the previous sample when missing
_CARRIED_OVER = {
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
        _check_flag("rows-failed", sample, "rows_failed", hw, "a row of memory could not be remapped"),
        _check_flag("rows-pending", sample, "rows_pending", info, "remapped rows become active at the next reset"),
        _check_flag("pages-pending", sample, "retired_pending", info, "retired pages become active at the next reset"),
        _check_counter(
            "ecc-uncorrected",
            sample,
            before,
            "ecc_volatile_uncorrected",
            FaultClass.DRAIN_RESET,
            "uncorrected memory errors",
        ),
        _check_counter("nvlink", sample, before, "nvlink_errors", info, "NVLink errors"),
        _check_nvlinks(sample, before),
        _check_fabric(sample),
        _check_pcie_width(sample),
        _check_throttling(sample),
    )


def fill_missing(sample: GpuSample, before: GpuSample | None) -> GpuSample:
    """Fill the missing fields of `sample` from `before`."""
    if before is None:
        return sample
    carried = {
        field.name: getattr(before, field.name)
        for field in fields(GpuSample)
        if field.name in _CARRIED_OVER and getattr(sample, field.name) in (None, "")
    }
    if sample.nvlinks_up is not None and before.nvlinks_up is not None:
        carried["nvlinks_up"] = max(sample.nvlinks_up, before.nvlinks_up)  # the highest count seen
    return replace(sample, **carried) if carried else sample


def _result_if_missing(sample: GpuSample, name: str) -> CheckResult:
    return CheckResult.OK if sample.missing.get(name) == NOT_SUPPORTED else CheckResult.UNKNOWN


def _check_flag(key: str, sample: GpuSample, name: str, fault_class: FaultClass, why: str) -> Check:
    value = getattr(sample, name)
    if value is None:
        return Check(key, _result_if_missing(sample, name), fault_class)
    return Check(key, CheckResult.BAD if value else CheckResult.OK, fault_class, why)


def _check_counter(
    key: str, sample: GpuSample, before: GpuSample | None, name: str, fault_class: FaultClass, label: str
) -> Check:
    value = getattr(sample, name)
    if value is None:
        return Check(key, _result_if_missing(sample, name), fault_class)
    old = None if before is None else getattr(before, name)
    if old is None or value <= old:
        return Check(key, CheckResult.OK, fault_class)
    return Check(key, CheckResult.BAD, fault_class, f"{label} went from {old} to {value}")


def _check_nvlinks(sample: GpuSample, before: GpuSample | None) -> Check:
    """Check whether fewer NVLinks are up than before."""
    key = "nvlink-down"
    info = FaultClass.INFO
    if sample.nvlinks_up is None:
        return Check(key, _result_if_missing(sample, "nvlinks_up"), info)
    up_before = 0 if before is None else before.nvlinks_up or 0
    down = sample.nvlinks_up < up_before
    return Check(
        key, CheckResult.BAD if down else CheckResult.OK, info, f"{sample.nvlinks_up} of {up_before} NVLinks are up"
    )


def _check_fabric(sample: GpuSample) -> Check:
    def check(answer: CheckResult, why: str = "", hold: float = 0.0) -> Check:
        return Check("fabric", answer, FaultClass.INFO, why, hold, blocks_start=True, fades=True)

    if sample.fabric_state is None:
        return check(_result_if_missing(sample, "fabric_state"))
    if sample.fabric_state == 0:
        return check(CheckResult.OK)
    if sample.fabric_state != _FABRIC_COMPLETE:
        states = {1: "has not been started", 2: "is being set up"}
        return check(
            CheckResult.BAD,
            f"the NVLink fabric {states.get(sample.fabric_state, 'is in an unknown state')}",
            LASTING_SECONDS,
        )
    if sample.fabric_status:
        return check(CheckResult.BAD, f"the NVLink fabric was set up with status {sample.fabric_status}")
    if troubles := fabric_troubles(sample.fabric_health or 0, sample.fabric_summary):
        return check(CheckResult.BAD, f"NVLink fabric: {', '.join(troubles)}")
    return check(CheckResult.OK)


def fabric_troubles(mask: int, summary: int | None = None) -> tuple[str, ...]:
    """Decode the fabric health mask and summary; good and unsupported fields yield nothing."""
    troubles = [trouble for shift, trouble in _FABRIC_TROUBLES.items() if (mask >> shift) & 3 == 1]
    configuration = (mask >> 8) & 15
    if configuration >= 2:
        troubles.append(f"incorrect configuration ({configuration})")
    if (mask >> 12) & 3 == 2:
        troubles.append("no partition assigned")
    if not troubles and summary == 2:
        troubles.append("unhealthy")
    return tuple(troubles)


def _check_pcie_width(sample: GpuSample) -> Check:
    """Check only the link width: the speed drops whenever the GPU is idle."""
    key = "pcie-width"
    info = FaultClass.INFO
    width = sample.pcie_width
    max_width = sample.pcie_width_max
    if width is None or max_width is None:
        return Check(key, _result_if_missing(sample, "pcie_width" if width is None else "pcie_width_max"), info)
    narrow = width < max_width and not sample.unified_memory  # such a GPU reaches the CPU over NVLink
    return Check(
        key, CheckResult.BAD if narrow else CheckResult.OK, info, f"PCIe link uses {width} of {max_width} lanes"
    )


def _check_throttling(sample: GpuSample) -> Check:
    key = "throttled"
    info = FaultClass.INFO
    if sample.clock_reasons is None:
        return Check(key, _result_if_missing(sample, "clock_reasons"), info)
    reasons = [reason for bit, reason in _THROTTLE_REASONS.items() if sample.clock_reasons & bit]
    return Check(
        key,
        CheckResult.BAD if reasons else CheckResult.OK,
        info,
        f"clocks throttled: {', '.join(reasons)}",
        LASTING_SECONDS,
    )
