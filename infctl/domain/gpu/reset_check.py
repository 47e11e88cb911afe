"""Decides whether a daemon may reset a GPU: only if the policy allows it and no workload can be affected.

An unknown state forbids the reset.
"""

from collections.abc import Sequence
from dataclasses import dataclass

from infctl.domain.gpu.sample import GpuSample
from infctl.domain.gpu.status import GpuView
from infctl.domain.gpu.types import FaultClass

_FIXED_BY_RESET = frozenset({FaultClass.DRAIN_RESET, FaultClass.RESET})


@dataclass(frozen=True, slots=True)
class ResetConditions:
    """`used`: groups on this GPU; `idle`: none on the whole node. `virtual`: the host is a VM. `done`: resets of this
    GPU in the last day. `tool`: nvidia-smi is installed."""

    enabled: bool
    per_day: int
    done: int
    used: Sequence[str]
    idle: bool
    virtual: bool
    switches: bool
    tool: bool


def wanted(view: GpuView) -> str:
    """Return the id of the finding that a reset would fix; "" if there is none, or a worse one is open."""
    holding = [finding for finding in view.findings if finding.fault_class.holds]
    if not holding or any(
        finding.fault_class not in _FIXED_BY_RESET or not finding.settled or not finding.pci for finding in holding
    ):
        return ""
    return max(holding, key=lambda finding: (finding.fault_class.weight, finding.last_at)).id


def refuse(sample: GpuSample | None, conditions: ResetConditions) -> str:
    """Return why the GPU may not be reset, or "" if it may."""
    if not conditions.enabled:
        return "the policy leaves resets to the operator"
    if conditions.done >= conditions.per_day:
        return f"it was reset {conditions.done} times within a day"
    if conditions.used:
        return f"{', '.join(conditions.used)} is still using it"
    if sample is None or sample.owners is None:
        return "it is unknown whether a process is using it"
    if sample.owners:
        return f"process {sample.owners[0].pid} is still using it"
    if sample.mig:
        return "it is partitioned (MIG)"
    if conditions.virtual:
        return "this host is a virtual machine, so only the provider can reset it"
    if conditions.switches and not conditions.idle:
        return "its NVSwitches are shared, and other GPUs of the node are in use"
    if not conditions.tool:
        return "nvidia-smi is not installed"
    return ""
