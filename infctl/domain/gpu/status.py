"""Derives each GPU's state, reason and recommended action from the findings.

Invariants: the worst open finding wins; a stale sample makes a GPU `unknown` but hides nothing worse; a GPU is held
while a finding holds it or is unsettled, or a canary is due.
"""

from __future__ import annotations

from dataclasses import dataclass

from infctl.domain.gpu.findings.model import Finding, Source
from infctl.domain.gpu.findings.state import Findings
from infctl.domain.gpu.types import FaultClass, GpuState

PERIODS = 3.0  # samples that may be missed
_ORDER = {word: weight for weight, word in enumerate(GpuState)}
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


def fresh(findings: Findings, pci: str, now_epoch: float) -> bool:
    """Check whether the GPU's last sample is recent enough to trust."""
    at = findings.seen.get(pci)
    if at is None or findings.silent or not findings.monitor_up:
        return False
    return max(0.0, now_epoch - at) <= PERIODS * findings.period


def state_of(findings: Findings, pci: str, now_epoch: float) -> GpuState:
    states = [_state(one) for one in findings.open.values() if one.pci in ("", pci)]
    if not fresh(findings, pci, now_epoch):
        states.append(GpuState.UNKNOWN)
    return max(states, key=_ORDER.__getitem__, default=GpuState.OK)


def views(findings: Findings, now_epoch: float) -> tuple[GpuView, ...]:
    """Return all known GPUs, ordered by index and address."""
    named = {one.pci for one in findings.open.values() if one.pci}
    pcis = {*findings.gpus, *named, *findings.needs_canary, *(pci for pci, _, _ in findings.workers if pci)}
    return tuple(sorted((_view(findings, pci, now_epoch) for pci in pcis), key=lambda v: (v.index < 0, v.index, v.pci)))


def _state(one: Finding) -> GpuState:
    if one.lost:
        return GpuState.LOST
    if one.fault_class is FaultClass.INFO and (one.source is Source.NVML or one.blocks_start):
        return GpuState.DEGRADED
    return _STATES[one.fault_class]


def _view(findings: Findings, pci: str, now_epoch: float) -> GpuView:
    sample = findings.gpus.get(pci)
    mine = sorted(
        (one for one in findings.open.values() if one.pci in ("", pci)),
        key=lambda one: (-_ORDER[_state(one)], -one.fault_class.weight, one.first_at, one.id),
    )
    state = state_of(findings, pci, now_epoch)
    owed = findings.needs_canary.get(pci, 0)
    uuid = sample.uuid if sample else ""
    worst = mine[0] if mine and _ORDER[_state(mine[0])] > _ORDER[GpuState.OK] else None
    reason = ""
    message = ""
    action = ""
    if worst is not None and (worst.blocks_start or _ORDER[_state(worst)] >= _ORDER[state]):
        reason = worst.key
        message = worst.evidence
        action = advice(worst, uuid or pci, findings.node)
    elif state is GpuState.UNKNOWN:
        reason = "no-fresh-sample"
        message = "this GPU has not been sampled for more than three intervals"
    elif owed:
        reason = "canary-due"
        message = f"a level {owed} canary must pass first"
    holds = any(_holds(one) for one in mine)
    return GpuView(
        pci=pci,
        uuid=uuid,
        index=sample.index if sample else -1,
        model=sample.name if sample else "",
        state=state,
        reason=reason,
        message=message,
        action=action,
        held=bool(owed) or holds,
        findings=tuple(mine),
        memory_total=(sample.memory_total or 0) if sample else 0,
        recovery_action=sample.recovery_action if sample and sample.recovery_action is not None else -1,
        needs_canary=owed,
        check_due=bool(owed) and not holds,
    )


def _holds(one: Finding) -> bool:
    return one.fault_class.holds or not one.settled or (one.blocks_start and one.key != "fabric")


def advice(one: Finding, gpu: str, node: str) -> str:
    """Return the recommended action for a finding, or ""."""
    if one.key in _ADVICE:
        return _ADVICE[one.key]
    if one.lost:
        return f"reboot node {node}; if the GPU is lost again, have the hardware inspected"
    match one.fault_class:
        case FaultClass.REBOOT:
            return f"reboot node {node}"
        case FaultClass.RESET | FaultClass.DRAIN_RESET if not one.pci:
            return f"reset every GPU of node {node} together, or reboot it"
        case FaultClass.RESET:
            return _reset(gpu)
        case FaultClass.DRAIN_RESET:
            return f"once nothing runs on it, {_reset(gpu)}"
        case FaultClass.HW:
            return "have the hardware inspected (field diagnostics)"
        case FaultClass.UNKNOWN:
            return "check the evidence; a rule in the cluster policy can classify it"
    return ""


def _reset(gpu: str) -> str:
    """Describe a manual reset. The driver cannot reset an open GPU, and the daemon keeps all of them open."""
    stopped = "with infctl-noded stopped (its engines keep running) and persistence mode off"
    return f"reset it, {stopped}: nvidia-smi --gpu-reset -i {gpu}"
