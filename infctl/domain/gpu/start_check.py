"""Decides whether a group may start on the GPUs that it requests.

An unknown state blocks the start. The reason names the GPU, the cause and the setting that lifts the check.
"""

from collections.abc import Sequence
from dataclasses import dataclass, replace

from infctl.domain.gpu import devices
from infctl.domain.gpu.checks import fabric_troubles
from infctl.domain.gpu.devices import Device
from infctl.domain.gpu.findings.model import Finding
from infctl.domain.gpu.sample import GpuSample, NodeSample
from infctl.domain.gpu.status import GpuView
from infctl.domain.gpu.types import FaultClass, GpuState, normal_pci

MIB = 1 << 20
ANY_MEMORY_MIB = 1 << 30  # a limit that no GPU reaches
_ASSUMED_PROCESS_BYTES = 1024 * MIB  # assumed for a process if the driver reports no memory use at all
_ABSENT = (9, 12)  # NVML return codes: no driver, no library
NVML = "gpu.requireNvml: false"
FABRIC = "gpu.requireFabric: false"
CANARY = "gpu.canary: off"
WATCH = "gpu.watch: off"


@dataclass(frozen=True, slots=True)
class StartRules:
    """The settings of the checks, in bytes.

    `visible` is the CUDA_VISIBLE_DEVICES that engines inherit. `other_accelerators`: the host has non-NVIDIA ones.
    """

    foreign_memory: int = 1024 * MIB
    unowned_memory: int = 2048 * MIB
    require_nvml: bool = True
    require_fabric: bool = True
    visible: str | None = None
    other_accelerators: bool = False

    def allow_any_memory_use(self) -> StartRules:
        return replace(self, foreign_memory=ANY_MEMORY_MIB * MIB, unowned_memory=ANY_MEMORY_MIB * MIB)


DEFAULTS = StartRules()


def lifted_by(why: str, setting: str) -> str:
    return f"{why} (to skip this check, set {setting} in node.yaml)"


def awaits_check(refusal: str) -> bool:
    """Check whether a refusal, as a group's status shows it, ends once a GPU check has passed."""
    return refusal.endswith(lifted_by("", CANARY))


def is_held(refusal: str) -> bool:
    """Check whether a refusal, as a group's status shows it, lasts until a GPU is reset or repaired."""
    has_finding = any(f" is open ({fault_class})" in refusal for fault_class in FaultClass if fault_class.holds)
    return has_finding or " is held: " in refusal or refusal.endswith(lifted_by("", WATCH))


def unmonitored(sample: NodeSample | None, rules: StartRules, *, fresh: bool = True) -> bool:
    """Check whether NVML tells nothing about the GPUs, and groups may start nevertheless."""
    if sample is None or not fresh:
        return not rules.require_nvml
    absent = sample.error in _ABSENT or not (sample.error or sample.gpus)
    if absent:
        return rules.other_accelerators or not rules.require_nvml
    return bool(sample.error) and not rules.require_nvml


def chosen(sample: NodeSample, wanted: Sequence[str], ranks: int, rules: StartRules) -> list[Device]:
    """Return the devices that a group's ranks will use here, without those that do not exist."""
    if not wanted:
        return devices.by_default(sample.gpus, rules.visible)[:ranks]
    return [device for name in wanted if (device := devices.find_device(sample.gpus, name))]


def refuse(
    views: Sequence[GpuView],
    sample: NodeSample | None,
    wanted: Sequence[str],
    *,
    ranks: int = 1,
    own_pids: frozenset[int] = frozenset(),
    several: bool = False,
    fresh: bool = True,
    rules: StartRules = DEFAULTS,
) -> str:
    """Return why the group may not start, or "" if it may.

    `wanted`: indexes, UUIDs or PCI addresses; if empty, the first `ranks` visible GPUs. `own_pids`: allowed pids.
    `several`: the group spans GPUs. `fresh`: the sample is recent.
    """
    if unmonitored(sample, rules, fresh=fresh):
        return _describe_known_fault(views, wanted)
    if sample is None or not fresh:
        return lifted_by("no fresh sample of the GPUs, so their state is unknown", NVML)
    if sample.error:
        return lifted_by(f"NVML cannot be used ({sample.error}): {sample.error_text or 'no error text'}", NVML)
    if not sample.gpus:
        return lifted_by("NVML reports no GPU on this host", NVML)
    for name in wanted:
        if devices.find_device(sample.gpus, name) is None:
            present = ", ".join(map(str, devices.list_devices(sample.gpus)))
            return f"GPU {name} is not on this host: it has {present} (correct spec.hosts[].gpus, or set {WATCH})"
    used = chosen(sample, wanted, ranks, rules)
    if not used:
        return f"the daemon's CUDA_VISIBLE_DEVICES={rules.visible!r} names no GPU (unset it, or set spec.hosts[].gpus)"
    by_pci = {view.pci: view for view in views}
    for device in used:
        if used.count(device) > 1:
            return f"{device} is requested twice (correct {'spec.hosts[].gpus' if wanted else 'CUDA_VISIBLE_DEVICES'})"
        fabric = rules.require_fabric and (several or len(used) > 1)
        why = _why_unhealthy(device.gpu, by_pci.get(normal_pci(device.gpu.pci)), fabric, rules)
        why = why or occupied(device, rules, own_pids)
        if fabric and not why:
            why = _why_fabric_unusable(device.gpu)
        if why:
            return f"{device}: {why}"
    return ""


def broken(gpu: GpuSample) -> str:
    """Return why the driver rules the GPU out, or ""."""
    if gpu.error:
        reasons = {15: "it is lost", 16: "it needs a reset"}
        return reasons.get(gpu.error, f"NVML return code {gpu.error}")
    return f"the driver requests recovery action {gpu.recovery_action}" if gpu.recovery_action else ""


def occupied(device: Device, rules: StartRules = DEFAULTS, own_pids: frozenset[int] = frozenset()) -> str:
    """Return what holds too much of the device's memory, or ""."""
    part = device.mig or device.gpu
    owners = part.owners or ()
    unified = device.gpu.unified_memory
    # unified memory also holds the page cache, and pages that no process needs stay in use until one asks for them
    unowned = None
    if part.memory_used is not None and not unified:
        unowned = part.memory_used - sum(owner.memory or 0 for owner in owners)
    foreign_owners = [owner for owner in owners if owner.pid not in own_pids]
    foreign = sum(owner.memory or 0 for owner in foreign_owners)
    if any(owner.memory is None for owner in foreign_owners):
        foreign += _ASSUMED_PROCESS_BYTES if unowned is None else unowned
    if foreign_owners and foreign >= rules.foreign_memory:
        largest = sorted(foreign_owners, key=lambda owner: -(owner.memory or 0))[:4]
        processes = ", ".join(
            f"{owner.pid} with {_format_gib(owner.memory)}" if owner.memory else str(owner.pid) for owner in largest
        )
        return lifted_by(f"process {processes} is still using it", f"gpu.foreignMemoryMib above {foreign // MIB}")
    if unowned is not None and unowned > rules.unowned_memory and all(owner.memory is not None for owner in owners):
        why = f"{_format_gib(unowned)} of its memory is in use, but by no visible process"
        return lifted_by(why, f"gpu.unownedMemoryMib above {unowned // MIB}")
    return ""


def _format_gib(size: int) -> str:
    return f"{size / 2**30:.1f} GiB"


def _describe_known_fault(views: Sequence[GpuView], wanted: Sequence[str]) -> str:
    """Describe a known fault of these GPUs, for when there is no sample."""
    names = {name.strip().lower() for name in wanted}
    for view in views:
        if not names or names & {str(view.index), view.uuid.lower()}:
            for finding in view.findings:
                if finding.fault_class.holds:
                    return f"GPU {view.uuid or view.pci}: {_describe_finding(finding)}"
    return ""


def _why_unhealthy(gpu: GpuSample, view: GpuView | None, fabric: bool, rules: StartRules) -> str:
    if why := broken(gpu):
        return lifted_by(why, WATCH)
    findings = view.findings if view else ()
    for finding in sorted(findings, key=lambda finding: finding.key == "suspect"):  # any other outlasts its check
        if finding.key == "fabric":
            is_blocking = fabric
        else:
            is_blocking = finding.fault_class.holds or not finding.settled or finding.blocks_start
        if is_blocking:
            return _describe_finding(finding)
    if rules.require_nvml:
        if view is None:
            return lifted_by("it has not been sampled yet", NVML)
        if view.state is GpuState.UNKNOWN:
            return lifted_by("no fresh sample", NVML)
        if gpu.left_alone:
            return lifted_by("it has not been queried since its fault and must be checked first", NVML)
    if view is not None and view.needs_canary:
        return lifted_by(f"a level {view.needs_canary} canary must pass first", CANARY)
    return ""


def _describe_finding(finding: Finding) -> str:
    why = f"{finding.key} is open ({finding.fault_class}): {finding.evidence[:160]}"
    if finding.key == "fabric":
        return lifted_by(why, FABRIC)
    if finding.key == "suspect":
        return lifted_by(why, CANARY)
    setting = CANARY if finding.key == "canary" else WATCH
    return f"{why} (infctl gpu clear closes it; {setting} in node.yaml turns this check off)"


def _why_fabric_unusable(gpu: GpuSample) -> str:
    if gpu.fabric_state in (None, 0):
        return ""
    if gpu.fabric_state != 3:
        return lifted_by(f"its NVLink fabric is not complete (state {gpu.fabric_state})", FABRIC)
    troubles = fabric_troubles(gpu.fabric_health or 0, gpu.fabric_summary)
    return lifted_by(f"NVLink fabric: {', '.join(troubles)}", FABRIC) if troubles else ""
