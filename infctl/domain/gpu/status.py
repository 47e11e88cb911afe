"""Derives each GPU's state, reason and recommended action from the findings.

Invariants: the worst open finding wins; a stale sample makes a GPU `unknown` but hides nothing worse; a GPU is held
while a finding holds it or is unsettled, or a canary is due.
"""

from dataclasses import dataclass

from infctl.domain.gpu.findings.model import Finding, Source
from infctl.domain.gpu.findings.state import Findings
from infctl.domain.gpu.types import FaultClass, GpuState

MAX_MISSED_SAMPLES = 3.0  # a busy driver may answer one or two polls late
_ORDER = {state: weight for weight, state in enumerate(GpuState)}
_STATES = {
    FaultClass.IGNORE: GpuState.OK,
    FaultClass.INFO: GpuState.OK,
    FaultClass.UNKNOWN: GpuState.DEGRADED,
    FaultClass.APP: GpuState.DEGRADED,
    FaultClass.DRAIN_RESET: GpuState.DRAIN,
    FaultClass.HW: GpuState.DRAIN,
    FaultClass.RESET: GpuState.RESET,
    FaultClass.REBOOT: GpuState.REBOOT,
}
_ADVICE = {
    "driver-mismatch": "reload the driver's kernel module while it is not in use, or reboot the node",
    "driver-silent": "reboot the node if the driver stays unresponsive",
    "fabric": "check the node's fabric manager",
    "suspect": "let the GPU become idle so that a canary can test it (infctl node doctor)",
}


@dataclass(frozen=True, slots=True)
class GpuView:
    """One GPU for display; unknown fields are -1 or "". `findings` includes the node's, worst first.

    `check_due`: only a pending canary holds it.
    """

    pci: str
    uuid: str
    index: int
    model: str
    state: GpuState
    reason: str
    message: str
    action: str
    held: bool
    findings: tuple[Finding, ...]
    memory_total: int = 0
    recovery_action: int = -1
    needs_canary: int = 0
    check_due: bool = False


def is_fresh(findings: Findings, pci: str, now_epoch: float) -> bool:
    """Check whether the GPU's last sample is recent enough to trust."""
    at = findings.seen.get(pci)
    if at is None or findings.silent or not findings.monitor_up:
        return False
    return max(0.0, now_epoch - at) <= MAX_MISSED_SAMPLES * findings.period


def state_of(findings: Findings, pci: str, now_epoch: float) -> GpuState:
    states = [_state_for(finding) for finding in findings.open.values() if finding.pci in ("", pci)]
    if not is_fresh(findings, pci, now_epoch):
        states.append(GpuState.UNKNOWN)
    return max(states, key=_ORDER.__getitem__, default=GpuState.OK)


def views(findings: Findings, now_epoch: float) -> tuple[GpuView, ...]:
    """Return all known GPUs, ordered by index and address."""
    with_findings = {finding.pci for finding in findings.open.values() if finding.pci}
    pcis = {*findings.gpus, *with_findings, *findings.needs_canary, *(pci for pci, _, _ in findings.workers if pci)}
    return tuple(
        sorted((_build_view(findings, pci, now_epoch) for pci in pcis), key=lambda v: (v.index < 0, v.index, v.pci))
    )


def _state_for(finding: Finding) -> GpuState:
    if finding.lost:
        return GpuState.LOST
    if finding.fault_class is FaultClass.INFO and (finding.source is Source.NVML or finding.blocks_start):
        return GpuState.DEGRADED
    return _STATES[finding.fault_class]


def _build_view(findings: Findings, pci: str, now_epoch: float) -> GpuView:
    sample = findings.gpus.get(pci)
    gpu_findings = sorted(
        (finding for finding in findings.open.values() if finding.pci in ("", pci)),
        key=lambda finding: (-_ORDER[_state_for(finding)], -finding.fault_class.weight, finding.first_at, finding.id),
    )
    state = state_of(findings, pci, now_epoch)
    canary_level = findings.needs_canary.get(pci, 0)
    uuid = sample.uuid if sample else ""
    worst = gpu_findings[0] if gpu_findings and _ORDER[_state_for(gpu_findings[0])] > _ORDER[GpuState.OK] else None
    reason = ""
    message = ""
    action = ""
    if worst is not None and (worst.blocks_start or _ORDER[_state_for(worst)] >= _ORDER[state]):
        reason = worst.key
        message = worst.evidence
        action = advice(worst, uuid or pci, findings.node)
    elif state is GpuState.UNKNOWN:
        reason = "no-fresh-sample"
        message = "this GPU has not been sampled for more than three intervals"
    elif canary_level:
        reason = "canary-due"
        message = f"a level {canary_level} canary must pass first"
    holds = any(_holds_gpu(finding) for finding in gpu_findings)
    return GpuView(
        pci=pci,
        uuid=uuid,
        index=sample.index if sample else -1,
        model=sample.name if sample else "",
        state=state,
        reason=reason,
        message=message,
        action=action,
        held=bool(canary_level) or holds,
        findings=tuple(gpu_findings),
        memory_total=(sample.memory_total or 0) if sample else 0,
        recovery_action=sample.recovery_action if sample and sample.recovery_action is not None else -1,
        needs_canary=canary_level,
        check_due=bool(canary_level) and not holds,
    )


def _holds_gpu(finding: Finding) -> bool:
    return finding.fault_class.holds or not finding.settled or (finding.blocks_start and finding.key != "fabric")


def advice(finding: Finding, gpu: str, node: str) -> str:
    """Return the recommended action for a finding, or ""."""
    if finding.key in _ADVICE:
        return _ADVICE[finding.key]
    if finding.lost:
        return f"reboot node {node}; if the GPU is lost again, have the hardware inspected"
    match finding.fault_class:
        case FaultClass.REBOOT:
            return f"reboot node {node}"
        case FaultClass.RESET | FaultClass.DRAIN_RESET if not finding.pci:
            return f"reset every GPU of node {node} together, or reboot it"
        case FaultClass.RESET:
            return _describe_reset(gpu)
        case FaultClass.DRAIN_RESET:
            return f"once nothing runs on it, {_describe_reset(gpu)}"
        case FaultClass.HW:
            return "have the hardware inspected (field diagnostics)"
        case FaultClass.UNKNOWN:
            return "check the evidence; a rule in the cluster policy can classify it"
    return ""


def _describe_reset(gpu: str) -> str:
    """Describe a manual reset. The driver cannot reset an open GPU, and the daemon keeps all of them open."""
    stopped = "with infctl-noded stopped (its engines keep running) and persistence mode off"
    return f"reset it, {stopped}: nvidia-smi --gpu-reset -i {gpu}"
