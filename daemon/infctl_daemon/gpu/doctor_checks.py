"""Turns one NVML sample into doctor checks. Pure.

An unsupported field is unknown, never bad. So is throttling, because one sample cannot show that it persists.
"""

from __future__ import annotations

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

SLOWED = {0x08: "hardware slowdown", 0x40: "hardware thermal slowdown", 0x80: "power brake"}
FABRIC_COMPLETE = 3
_DO = {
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
    found = []
    newer = sample.library.partition(".")[2]  # NVML puts its own major version before the driver's
    if sample.error == MISMATCH:
        words = sample.error_text or "driver/library version mismatch"
        module = f"; the loaded module is {kernel_driver}" if kernel_driver else ""
        why = f"{words}{module}; running engines continue, but new ones cannot start"
        found.append(
            DoctorCheck("driver-mismatch", BAD, why, "reload the module while nothing uses it, or reboot the node")
        )
    elif sample.error == 0 and kernel_driver:
        same = not newer or newer == kernel_driver or sample.driver == kernel_driver
        message = f"module {kernel_driver}, library {newer or sample.driver}"
        hint = "" if same else "reload the module while nothing uses it, or reboot the node"
        found.append(DoctorCheck("driver-mismatch", OK if same else BAD, message, hint))
    if sample.error == 0:
        found.append(
            DoctorCheck("nvml", OK, f"{_count(len(sample.gpus), 'GPU')}, responded in {sample.took_ms:.0f} ms")
        )
    elif sample.error != MISMATCH:
        found.append(_no_nvml(sample, kernel_driver))
    return found


def _no_nvml(sample: NodeSample, kernel_driver: str) -> DoctorCheck:
    words = sample.error_text or f"NVML error {sample.error}"
    if "nvidia-ml-py" in sample.error_text:
        return DoctorCheck("nvml", UNKNOWN, words, "pip install nvidia-ml-py")
    if sample.error == NO_LIBRARY:
        hint = "libnvidia-ml.so.1 is missing; install the driver's user-space libraries"
        return DoctorCheck("nvml", BAD if kernel_driver else UNKNOWN, words, hint)
    if sample.error == NO_DRIVER:
        return DoctorCheck("nvml", BAD, words, "run modprobe nvidia; if it fails, check dmesg")
    return DoctorCheck("nvml", BAD, words, "run dmesg | infctl xid parse; reboot the node if this persists")


def gpu_checks(gpu: GpuSample, known_pids: Collection[int]) -> list[DoctorCheck]:
    """Check one GPU. `known_pids` are the processes visible from here."""
    if gpu.error == LOST:
        return [
            DoctorCheck("gpu", BAD, "the GPU is lost: it does not respond on the bus", _DO[FaultClass.REBOOT], gpu.pci)
        ]
    if gpu.error == RESET_REQUIRED:
        return [DoctorCheck("gpu", BAD, "the GPU requires a reset", _DO[FaultClass.RESET], gpu.pci)]
    if gpu.error:
        return [DoctorCheck("gpu", UNKNOWN, f"NVML error {gpu.error}", "try again, then check the kernel log", gpu.pci)]
    name = " ".join(word for word in (gpu.name, gpu.uuid) if word)
    found = [
        DoctorCheck("gpu", OK, name or "answers", "", gpu.pci),
        _recovery(gpu),
        *_rows(gpu),
        *_ecc(gpu),
        *_fabric(gpu),
        *_memory(gpu, known_pids),
        *_starts(gpu),
        *_heat(gpu),
        *_links(gpu),
    ]
    lacking = sorted(field for field, word in gpu.missing.items() if word == NOT_SUPPORTED)
    if lacking:
        found.append(DoctorCheck("not-supported", UNKNOWN, ", ".join(lacking)[:400], "", gpu.pci))
    failed = sorted(f"{field} ({word})" for field, word in gpu.missing.items() if word != NOT_SUPPORTED)
    if failed:
        found.append(DoctorCheck("not-answered", UNKNOWN, ", ".join(failed)[:400], "", gpu.pci))
    return found


def _recovery(gpu: GpuSample) -> DoctorCheck:
    action = gpu.recovery_action
    if action is None:
        return DoctorCheck(
            "recovery-action", UNKNOWN, "not reported by the driver", "requires driver R570 or later", gpu.pci
        )
    if action == RecoveryAction.NONE:
        return DoctorCheck("recovery-action", OK, "none", "", gpu.pci)
    known = {int(word): word.name.lower().replace("_", " ") for word in RecoveryAction}
    word = known.get(action, f"unknown action {action}")
    hint = _DO.get(class_of_action(action), "see the driver's manual")
    if action == RecoveryAction.RECOVER_IMEX:
        hint = "restart the IMEX service of this domain"
    return DoctorCheck("recovery-action", BAD, f"the driver requests: {word}", hint, gpu.pci)


def _rows(gpu: GpuSample) -> list[DoctorCheck]:
    if gpu.rows_failed:
        return [DoctorCheck("rows", BAD, "a memory row could not be remapped", "replace the GPU", gpu.pci)]
    if gpu.rows_pending or gpu.retired_pending:
        why = "a memory row remap is pending until the next reset; work can continue"
        return [DoctorCheck("rows", BAD, why, "reset the GPU after the next drain", gpu.pci)]
    if gpu.rows_failed is None:
        return []
    count = (gpu.rows_corrected or 0) + (gpu.rows_uncorrected or 0)
    return [DoctorCheck("rows", OK, f"{_count(count, 'row')} remapped, none pending", "", gpu.pci)]


def _ecc(gpu: GpuSample) -> list[DoctorCheck]:
    found = []
    if gpu.ecc_volatile_uncorrected:
        why = f"{_count(gpu.ecc_volatile_uncorrected, 'uncorrectable memory error')} since the driver loaded"
        found.append(DoctorCheck("ecc", BAD, why, _DO[FaultClass.DRAIN_RESET], gpu.pci))
    elif gpu.ecc_mode is False:
        found.append(
            DoctorCheck(
                "ecc", OK, "off: memory errors go undetected", "run nvidia-smi -e 1, then reset the GPU", gpu.pci
            )
        )
    elif gpu.ecc_volatile_uncorrected is not None:
        ever = gpu.ecc_aggregate_uncorrected
        found.append(
            DoctorCheck(
                "ecc", OK, "no uncorrectable errors" + (f" since boot; {ever} lifetime" if ever else ""), "", gpu.pci
            )
        )
    return found


def _fabric(gpu: GpuSample) -> list[DoctorCheck]:
    if not gpu.fabric_state:  # None or 0: no fabric
        return []
    hint = "is nvidia-fabricmanager running? journalctl -u nvidia-fabricmanager"
    if gpu.fabric_state != FABRIC_COMPLETE:
        word = {1: "not started", 2: "in progress"}.get(gpu.fabric_state, f"in state {gpu.fabric_state}")
        return [DoctorCheck("fabric", BAD, f"registration is {word}", hint, gpu.pci)]
    if gpu.fabric_status:
        return [DoctorCheck("fabric", BAD, f"registration ended with status {gpu.fabric_status}", hint, gpu.pci)]
    if bad := fabric_troubles(gpu.fabric_health or 0, gpu.fabric_summary):
        return [DoctorCheck("fabric", BAD, ", ".join(bad), hint, gpu.pci)]
    return [DoctorCheck("fabric", OK, "complete", "", gpu.pci)]


def _memory(gpu: GpuSample, known_pids: Collection[int]) -> list[DoctorCheck]:
    if gpu.owners is None or gpu.mig:
        return []
    gone = [owner.pid for owner in gpu.owners if owner.pid not in known_pids]
    if gone:
        why = f"memory is held by pids that are not visible here: {', '.join(map(str, gone[:8]))}"
        return [
            DoctorCheck("memory", UNKNOWN, why, "in a container these are host pids; otherwise they are stale", gpu.pci)
        ]
    used = gpu.memory_used
    if not gpu.owners and used is not None and used > DEFAULTS.unowned_memory and not gpu.unified_memory:
        why = f"{used / 2**30:.1f} GiB are in use and no process owns them"
        return [DoctorCheck("memory", BAD, why, "look for processes in state D or Z; then reset the GPU", gpu.pci)]
    pids = ", ".join(str(owner.pid) for owner in gpu.owners[:8])
    held = f" by {_count(len(gpu.owners), 'process', 'processes')} (pid {pids})" if gpu.owners else ", no process"
    amount = "" if used is None else f"{used / 2**30:.1f} GiB in use"
    return [DoctorCheck("memory", OK, f"{amount}{held}".lstrip(", "), "", gpu.pci)]


def _starts(gpu: GpuSample) -> list[DoctorCheck]:
    """Tell whether the memory in use would make a new group wait, with the default settings."""
    found = []
    for device in devices.every([gpu]):
        if (device.mig or gpu).owners is None:
            continue
        name = f"{device.name}: " if device.mig else ""
        why = occupied(device)
        found.append(DoctorCheck("start", OK, name + (f"in use: {why}" if why else "not in use"), "", gpu.pci))
    return found


def _heat(gpu: GpuSample) -> list[DoctorCheck]:
    found = []
    limit = gpu.temperature_slowdown
    if gpu.temperature is not None:
        hot = limit is not None and limit > 0 and gpu.temperature >= limit
        message = f"{gpu.temperature} °C" + (f", throttles at {limit} °C" if limit else "")
        found.append(DoctorCheck("temperature", BAD if hot else OK, message, "cooling" if hot else "", gpu.pci))
    if gpu.clock_reasons is not None:
        words = [word for bit, word in SLOWED.items() if gpu.clock_reasons & bit]
        hint = "check again in a few minutes; if it persists, check cooling and power" if words else ""
        message = f"currently: {', '.join(words)}" if words else "no hardware throttling"
        found.append(DoctorCheck("throttle", UNKNOWN if words else OK, message, hint, gpu.pci))
    return found


def _links(gpu: GpuSample) -> list[DoctorCheck]:
    found = []
    if gpu.pcie_width is not None and gpu.pcie_width_max:
        narrow = gpu.pcie_width < gpu.pcie_width_max and not gpu.unified_memory
        hint = "reseat the card, or check the slot and its switch" if narrow else ""
        message = f"x{gpu.pcie_width} of x{gpu.pcie_width_max}"
        found.append(DoctorCheck("pcie-width", BAD if narrow else OK, message, hint, gpu.pci))
    if gpu.nvlinks and gpu.nvlinks_up is not None:
        down = gpu.nvlinks_up < gpu.nvlinks
        hint = "compare with the other GPUs; some boards do not use all links" if down else ""
        found.append(
            DoctorCheck(
                "nvlink", UNKNOWN if down else OK, f"{gpu.nvlinks_up} of {gpu.nvlinks} links are up", hint, gpu.pci
            )
        )
    if gpu.persistence is not None:
        hint = "" if gpu.persistence else "run nvidia-smi -pm 1 or nvidia-persistenced to speed up first use"
        found.append(DoctorCheck("persistence", OK, "on" if gpu.persistence else "off", hint, gpu.pci))
    return found


def _count(number: int, one: str, many: str = "") -> str:
    return f"{number} {one if number == 1 else many or one + 's'}"
