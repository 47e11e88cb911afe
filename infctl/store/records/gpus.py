"""The GPU records in `nodes/<node>/status`, and the cluster `policy`.

Values that change with every sample (temperature, memory, counters) are read from the daemon instead.
"""

from collections.abc import Collection

import msgspec

from infctl.domain.gpu.types import FaultClass, normal_pci
from infctl.store.codec import Record
from infctl.store.records.slo import SloPolicy

_HOLDING_CLASSES = {fault_class for fault_class in FaultClass if fault_class.holds}


class FindingRecord(msgspec.Struct, frozen=True, kw_only=True, rename={"fault_class": "class"}):
    """One open GPU finding. `evidence` is truncated to 256 characters."""

    id: str
    key: str
    fault_class: str
    source: str = ""
    evidence: str = ""
    count: int = 1
    cause: str = ""
    settled: bool = True
    first_at: str = ""
    last_at: str = ""


class GpuRecord(msgspec.Struct, frozen=True, kw_only=True):
    """One GPU of a node. `state` is a `GpuState`, `reason` the worst finding's key, `action` the recommended fix.

    `held`: no launch may start on it; `check_due`: only because a hardware canary must pass first. `groups` use it.
    `recovery_action` is the driver's, or -1 if unknown. `default_rank` is the local rank that uses it in a group that
    names no GPUs: -1 for none, None if the record does not say.
    """

    name: str
    pci: str
    index: int = -1
    uuid: str = ""
    model: str = ""
    memory_total: int = 0
    state: str = "unknown"
    reason: str = ""
    message: str = ""
    action: str = ""
    held: bool = False
    check_due: bool = False
    recovery_action: int = -1
    groups: list[str] = msgspec.field(default_factory=list)
    findings: list[FindingRecord] = msgspec.field(default_factory=list)
    since: str = ""
    default_rank: int | None = None
    occupied: str = ""  # what else holds so much of its memory that no group can start on it

    @property
    def is_faulty(self) -> bool:
        """Whether a finding holds it. One that is only a suspect may yet pass its check."""
        findings = (finding for finding in self.findings if finding.settled and finding.key != "suspect")
        return any(finding.fault_class in _HOLDING_CLASSES for finding in findings)


class GpuCordon(msgspec.Struct, frozen=True, kw_only=True):
    """An operator's cordon of the GPU at a PCI address, which also holds for a card that replaces it.

    It repeats what identifies the GPU in a group's spec, because a daemon may start a group before its first sample.
    """

    pci: str
    index: int = -1
    uuid: str = ""
    default_rank: int | None = None
    drained: bool = False  # its replicas are replaced
    actor: str = ""
    reason: str = ""


def is_taken(gpu: GpuRecord | GpuCordon, gpu_names: Collection[str], ranks: int) -> bool:
    """Check whether a group takes this GPU: it names it, or names none and gets the first `ranks` visible ones."""
    if not gpu_names:
        return 0 <= (gpu.index if gpu.default_rank is None else gpu.default_rank) < ranks
    return any(
        name == str(gpu.index)
        or (name.startswith("gpu-") and gpu.uuid.lower().startswith(name))
        or normal_pci(name) == normal_pci(gpu.pci) != ""
        for name in (name.strip().lower() for name in gpu_names)
    )


class XidRule(msgspec.Struct, frozen=True, kw_only=True, rename={"fault_class": "class"}):
    """The cluster's override of the catalogue for one Xid or SXid."""

    number: int
    fault_class: str
    reason: str = ""
    switch: bool = False


class GpuResetPolicy(msgspec.Struct, frozen=True, kw_only=True):
    """Whether daemons may reset GPUs automatically, at most `per_day` times each."""

    enabled: bool = False
    per_day: int = 1


class DrillPolicy(msgspec.Struct, frozen=True, kw_only=True):
    """Whether daemons inject the faults that drills request."""

    enabled: bool = False


class Policy(Record, frozen=True, kw_only=True):
    """`policy`, durable, written by infctl."""

    xids: list[XidRule] = msgspec.field(default_factory=list)
    gpu_reset: GpuResetPolicy = msgspec.field(default_factory=GpuResetPolicy)
    slo: SloPolicy = msgspec.field(default_factory=SloPolicy)
    drills: DrillPolicy = msgspec.field(default_factory=DrillPolicy)
