"""Turns one NVML sample into doctor checks. Pure.

An unsupported field is unknown, never bad. So is throttling, because one sample cannot show that it persists.
"""

from collections.abc import Collection
from dataclasses import dataclass

from infctl.domain.gpu import devices
from infctl.domain.gpu.checks import fabric_troubles
from infctl.domain.gpu.sample import NOT_SUPPORTED, CheckResult, GpuSample, NodeSample
from infctl.domain.gpu.start_check import DEFAULTS, occupied
from infctl.domain.gpu.types import FaultClass, RecoveryAction, class_of_action

OK = CheckResult.OK
BAD = CheckResult.BAD
UNKNOWN = CheckResult.UNKNOWN

# NVML return codes
NO_DRIVER = 9
NO_LIBRARY = 12
LOST = 15
RESET_REQUIRED = 16
MISMATCH = 18

THROTTLE_REASONS = {0x08: "hardware slowdown", 0x40: "hardware thermal slowdown", 0x80: "power brake"}
FABRIC_COMPLETE = 3
_HINTS = {
    FaultClass.RESET: "stop its engines and infctl-noded, then reset the GPU (nvidia-smi -r -i GPU)",
    FaultClass.DRAIN_RESET: "drain its groups, then reset the GPU",
    FaultClass.REBOOT: "reboot the node",
}


@dataclass(frozen=True, slots=True)
class DoctorCheck:
    """One result. `gpu` is a PCI address, or "" for the host; `hint` says what to do."""

    check: str
    answer: CheckResult
    message: str
    hint: str = ""
    gpu: str = ""


def library_checks(sample: NodeSample, kernel_driver: str) -> list[DoctorCheck]:
    """Check NVML as a whole. `kernel_driver` is the loaded module's version, or ""."""
    checks = []
    library_version = sample.library.partition(".")[2]  # NVML puts its own major version before the driver's
    if sample.error == MISMATCH:
        error_text = sample.error_text or "driver/library version mismatch"
        module = f"; the loaded module is {kernel_driver}" if kernel_driver else ""
        why = f"{error_text}{module}; running engines continue, but new ones cannot start"
        checks.append(
            DoctorCheck("driver-mismatch", BAD, why, "reload the module while nothing uses it, or reboot the node")
        )
    elif sample.error == 0 and kernel_driver:
        same = not library_version or library_version == kernel_driver or sample.driver == kernel_driver
        message = f"module {kernel_driver}, library {library_version or sample.driver}"
        hint = "" if same else "reload the module while nothing uses it, or reboot the node"
        checks.append(DoctorCheck("driver-mismatch", OK if same else BAD, message, hint))
    if sample.error == 0:
        checks.append(
            DoctorCheck("nvml", OK, f"{_pluralize(len(sample.gpus), 'GPU')}, responded in {sample.took_ms:.0f} ms")
        )
    elif sample.error != MISMATCH:
        checks.append(_no_nvml(sample, kernel_driver))
    return checks


def _no_nvml(sample: NodeSample, kernel_driver: str) -> DoctorCheck:
    error_text = sample.error_text or f"NVML error {sample.error}"
    if "nvidia-ml-py" in sample.error_text:
        return DoctorCheck("nvml", UNKNOWN, error_text, "pip install nvidia-ml-py")
    if sample.error == NO_LIBRARY:
        hint = "libnvidia-ml.so.1 is missing; install the driver's user-space libraries"
        return DoctorCheck("nvml", BAD if kernel_driver else UNKNOWN, error_text, hint)
    if sample.error == NO_DRIVER:
        return DoctorCheck("nvml", BAD, error_text, "run modprobe nvidia; if it fails, check dmesg")
    return DoctorCheck("nvml", BAD, error_text, "run dmesg | infctl xid parse; reboot the node if this persists")


def gpu_checks(gpu: GpuSample, known_pids: Collection[int]) -> list[DoctorCheck]:
    """Check one GPU. `known_pids` are the processes visible from here."""
    if gpu.error == LOST:
        return [
            DoctorCheck(
                "gpu", BAD, "the GPU is lost: it does not respond on the bus", _HINTS[FaultClass.REBOOT], gpu.pci
            )
        ]
    if gpu.error == RESET_REQUIRED:
        return [DoctorCheck("gpu", BAD, "the GPU requires a reset", _HINTS[FaultClass.RESET], gpu.pci)]
    if gpu.error:
        return [DoctorCheck("gpu", UNKNOWN, f"NVML error {gpu.error}", "try again, then check the kernel log", gpu.pci)]
    name = " ".join(part for part in (gpu.name, gpu.uuid) if part)
    checks = [
        DoctorCheck("gpu", OK, name or "answers", "", gpu.pci),
        _recovery_check(gpu),
        *_row_checks(gpu),
        *_ecc_checks(gpu),
        *_fabric_checks(gpu),
        *_memory_checks(gpu, known_pids),
        *_start_checks(gpu),
        *_thermal_checks(gpu),
        *_link_checks(gpu),
    ]
    unsupported = sorted(field for field, reason in gpu.missing.items() if reason == NOT_SUPPORTED)
    if unsupported:
        checks.append(DoctorCheck("not-supported", UNKNOWN, ", ".join(unsupported)[:400], "", gpu.pci))
    failed = sorted(f"{field} ({reason})" for field, reason in gpu.missing.items() if reason != NOT_SUPPORTED)
    if failed:
        checks.append(DoctorCheck("not-answered", UNKNOWN, ", ".join(failed)[:400], "", gpu.pci))
    return checks


def _recovery_check(gpu: GpuSample) -> DoctorCheck:
    action = gpu.recovery_action
    if action is None:
        return DoctorCheck(
            "recovery-action", UNKNOWN, "not reported by the driver", "requires driver R570 or later", gpu.pci
        )
    if action == RecoveryAction.NONE:
        return DoctorCheck("recovery-action", OK, "none", "", gpu.pci)
    action_names = {int(member): member.name.lower().replace("_", " ") for member in RecoveryAction}
    action_name = action_names.get(action, f"unknown action {action}")
    hint = _HINTS.get(class_of_action(action), "see the driver's manual")
    if action == RecoveryAction.RECOVER_IMEX:
        hint = "restart the IMEX service of this domain"
    return DoctorCheck("recovery-action", BAD, f"the driver requests: {action_name}", hint, gpu.pci)


def _row_checks(gpu: GpuSample) -> list[DoctorCheck]:
    if gpu.rows_failed:
        return [DoctorCheck("rows", BAD, "a memory row could not be remapped", "replace the GPU", gpu.pci)]
    if gpu.rows_pending or gpu.retired_pending:
        message = "a memory row remap is pending until the next reset; work can continue"
        return [DoctorCheck("rows", BAD, message, "reset the GPU after the next drain", gpu.pci)]
    if gpu.rows_failed is None:
        return []
    count = (gpu.rows_corrected or 0) + (gpu.rows_uncorrected or 0)
    return [DoctorCheck("rows", OK, f"{_pluralize(count, 'row')} remapped, none pending", "", gpu.pci)]


def _ecc_checks(gpu: GpuSample) -> list[DoctorCheck]:
    checks = []
    if gpu.ecc_volatile_uncorrected:
        message = f"{_pluralize(gpu.ecc_volatile_uncorrected, 'uncorrectable memory error')} since the driver loaded"
        checks.append(DoctorCheck("ecc", BAD, message, _HINTS[FaultClass.DRAIN_RESET], gpu.pci))
    elif gpu.ecc_mode is False:
        checks.append(
            DoctorCheck(
                "ecc", OK, "off: memory errors go undetected", "run nvidia-smi -e 1, then reset the GPU", gpu.pci
            )
        )
    elif gpu.ecc_volatile_uncorrected is not None:
        lifetime_errors = gpu.ecc_aggregate_uncorrected
        checks.append(
            DoctorCheck(
                "ecc",
                OK,
                "no uncorrectable errors" + (f" since boot; {lifetime_errors} lifetime" if lifetime_errors else ""),
                "",
                gpu.pci,
            )
        )
    return checks


def _fabric_checks(gpu: GpuSample) -> list[DoctorCheck]:
    if not gpu.fabric_state:  # None or 0: no fabric
        return []
    hint = "is nvidia-fabricmanager running? journalctl -u nvidia-fabricmanager"
    if gpu.fabric_state != FABRIC_COMPLETE:
        state = {1: "not started", 2: "in progress"}.get(gpu.fabric_state, f"in state {gpu.fabric_state}")
        return [DoctorCheck("fabric", BAD, f"registration is {state}", hint, gpu.pci)]
    if gpu.fabric_status:
        return [DoctorCheck("fabric", BAD, f"registration ended with status {gpu.fabric_status}", hint, gpu.pci)]
    if bad := fabric_troubles(gpu.fabric_health or 0, gpu.fabric_summary):
        return [DoctorCheck("fabric", BAD, ", ".join(bad), hint, gpu.pci)]
    return [DoctorCheck("fabric", OK, "complete", "", gpu.pci)]


def _memory_checks(gpu: GpuSample, known_pids: Collection[int]) -> list[DoctorCheck]:
    if gpu.owners is None or gpu.mig:
        return []
    invisible_pids = [owner.pid for owner in gpu.owners if owner.pid not in known_pids]
    if invisible_pids:
        message = f"memory is held by pids that are not visible here: {', '.join(map(str, invisible_pids[:8]))}"
        return [
            DoctorCheck(
                "memory", UNKNOWN, message, "in a container these are host pids; otherwise they are stale", gpu.pci
            )
        ]
    used = gpu.memory_used
    if not gpu.owners and used is not None and used > DEFAULTS.unowned_memory and not gpu.unified_memory:
        message = f"{used / 2**30:.1f} GiB are in use and no process owns them"
        return [DoctorCheck("memory", BAD, message, "look for processes in state D or Z; then reset the GPU", gpu.pci)]
    pids = ", ".join(str(owner.pid) for owner in gpu.owners[:8])
    held = f" by {_pluralize(len(gpu.owners), 'process', 'processes')} (pid {pids})" if gpu.owners else ", no process"
    amount = "" if used is None else f"{used / 2**30:.1f} GiB in use"
    return [DoctorCheck("memory", OK, f"{amount}{held}".lstrip(", "), "", gpu.pci)]


def _start_checks(gpu: GpuSample) -> list[DoctorCheck]:
    """Tell whether the memory in use would make a new group wait, with the default settings."""
    checks = []
    for device in devices.list_devices([gpu]):
        if (device.mig or gpu).owners is None:
            continue
        name = f"{device.name}: " if device.mig else ""
        usage = occupied(device)
        checks.append(DoctorCheck("start", OK, name + (f"in use: {usage}" if usage else "not in use"), "", gpu.pci))
    return checks


def _thermal_checks(gpu: GpuSample) -> list[DoctorCheck]:
    checks = []
    limit = gpu.temperature_slowdown
    if gpu.temperature is not None:
        hot = limit is not None and limit > 0 and gpu.temperature >= limit
        message = f"{gpu.temperature} °C" + (f", throttles at {limit} °C" if limit else "")
        checks.append(DoctorCheck("temperature", BAD if hot else OK, message, "cooling" if hot else "", gpu.pci))
    if gpu.clock_reasons is not None:
        reasons = [reason for bit, reason in THROTTLE_REASONS.items() if gpu.clock_reasons & bit]
        hint = "check again in a few minutes; if it persists, check cooling and power" if reasons else ""
        message = f"currently: {', '.join(reasons)}" if reasons else "no hardware throttling"
        checks.append(DoctorCheck("throttle", UNKNOWN if reasons else OK, message, hint, gpu.pci))
    return checks


def _link_checks(gpu: GpuSample) -> list[DoctorCheck]:
    checks = []
    if gpu.pcie_width is not None and gpu.pcie_width_max:
        narrow = gpu.pcie_width < gpu.pcie_width_max and not gpu.unified_memory
        hint = "reseat the card, or check the slot and its switch" if narrow else ""
        message = f"x{gpu.pcie_width} of x{gpu.pcie_width_max}"
        checks.append(DoctorCheck("pcie-width", BAD if narrow else OK, message, hint, gpu.pci))
    if gpu.nvlinks and gpu.nvlinks_up is not None:
        down = gpu.nvlinks_up < gpu.nvlinks
        hint = "compare with the other GPUs; some boards do not use all links" if down else ""
        checks.append(
            DoctorCheck(
                "nvlink", UNKNOWN if down else OK, f"{gpu.nvlinks_up} of {gpu.nvlinks} links are up", hint, gpu.pci
            )
        )
    if gpu.persistence is not None:
        hint = "" if gpu.persistence else "run nvidia-smi -pm 1 or nvidia-persistenced to speed up first use"
        checks.append(DoctorCheck("persistence", OK, "on" if gpu.persistence else "off", hint, gpu.pci))
    return checks


def _pluralize(number: int, singular: str, plural: str = "") -> str:
    return f"{number} {singular if number == 1 else plural or singular + 's'}"
