"""The GPUs in a snapshot: listing, lookup by name and current state.

Invariant: while a node's daemon is not responding, the state of its GPUs is unknown, whatever was last recorded. Their
findings are still shown.
"""

from __future__ import annotations

from dataclasses import dataclass

from infctl.domain.errors import NotFound, UsageError
from infctl.domain.gpu.types import FaultClass, GpuState, RecoveryAction, normal_pci
from infctl.store.gpu_records import FindingRecord, GpuRecord
from infctl.view.kinds import nearest
from infctl.view.models.gpu import FindingView, NodeGpuView
from infctl.view.state.snapshot import Snapshot

LEASE_GONE = "LeaseGone"


@dataclass(frozen=True, slots=True)
class Gpu:
    """A GPU on a node. `heard`: the daemon that wrote `record` still holds its lease."""

    node: str
    record: GpuRecord
    driver: str
    heard: bool

    @property
    def name(self) -> str:
        return self.record.name

    @property
    def state(self) -> str:
        return self.record.state if self.heard else str(GpuState.UNKNOWN)

    @property
    def reason(self) -> str:
        return self.record.reason if self.heard else LEASE_GONE

    @property
    def index(self) -> int | None:
        return self.record.index if self.record.index >= 0 else None

    @property
    def groups(self) -> str:
        return ",".join(self.record.groups)


def gpus_of(s: Snapshot, node: str) -> list[Gpu]:
    """Return a node's GPUs by index; those without an index come last."""
    status = s.node_status.get(node)
    if status is None:
        return []
    found = [Gpu(node, record, status.gpu_driver, node in s.node_leases) for record in status.gpus]
    return sorted(found, key=lambda gpu: (gpu.record.index < 0, gpu.record.index, gpu.record.pci))


def every_gpu(s: Snapshot) -> list[Gpu]:
    return [gpu for node in sorted(s.node_status) for gpu in gpus_of(s, node)]


def find_gpu(s: Snapshot, word: str) -> Gpu:
    """Find a GPU by name, UUID, UUID prefix, `node/index` or PCI address.

    Raises NotFound, or UsageError if several match.
    """
    every = every_gpu(s)
    text = word.removeprefix("gpu/").lower()
    exact = [gpu for gpu in every if text and text in (gpu.name, gpu.record.uuid.lower())]
    node, slash, index = text.rpartition("/")
    if slash:
        found = [gpu for gpu in every if gpu.node == node and _is_at(gpu, index)]
    elif pci := normal_pci(text):
        found = [gpu for gpu in every if gpu.record.pci == pci]
    else:
        found = [gpu for gpu in every if text and text != "gpu-" and gpu.name.startswith((text, f"gpu-{text}"))]
    found = exact or found
    # a moved card is also listed in its old node's record
    if len({gpu.name for gpu in found}) == 1 and sum(gpu.heard for gpu in found) == 1:
        found = [gpu for gpu in found if gpu.heard]
    if len(found) == 1:
        return found[0]
    if found:
        raise UsageError(
            f"{word!r} matches {len(found)} GPUs: {', '.join(_where(gpu) for gpu in found[:8])}"
            + (", …" if len(found) > 8 else ""),
            reason="Ambiguous",
            hint="use a longer prefix, or NODE/INDEX",
        )
    near = nearest(text, [gpu.name for gpu in every])
    raise NotFound(f"no GPU {word!r}", hint=f"did you mean gpu/{near}?" if near else "infctl gpu ls")


def _is_at(gpu: Gpu, where: str) -> bool:
    """Match an index or a PCI address."""
    if where.isdecimal():
        return str(gpu.record.index) == where
    return gpu.record.pci == normal_pci(where) != ""


def _where(gpu: Gpu) -> str:
    return f"{gpu.name} ({gpu.node}/{gpu.record.index if gpu.record.index >= 0 else gpu.record.pci})"


def short_name(name: str) -> str:
    """Shorten a UUID to its first block, which `infctl gpu` accepts; leave other names unchanged."""
    head, _, rest = name.partition("-")
    return f"{head}-{rest[:8]}" if head in ("gpu", "mig") and rest[8:9] == "-" else name


def action_name(action: int) -> str:
    """Name the driver's recovery action: "" if there is none, the number if it is unknown."""
    if action < 0:
        return ""
    return RecoveryAction(action).name.lower().replace("_", "-") if action in _ACTIONS else str(action)


_ACTIONS = frozenset(int(action) for action in RecoveryAction)


def class_weight(word: str) -> int:
    """Return a fault class's severity; a class from a newer daemon counts as unknown."""
    return FaultClass(word).weight if word in _CLASSES else FaultClass.UNKNOWN.weight


_CLASSES = frozenset(FaultClass)


def finding_view(finding: FindingRecord) -> FindingView:
    return FindingView(
        id=finding.id,
        key=finding.key,
        fault_class=finding.fault_class,
        source=finding.source or None,
        evidence=finding.evidence or None,
        count=finding.count,
        cause=finding.cause or None,
        settled=finding.settled,
        first_at=finding.first_at or None,
        last_at=finding.last_at or None,
    )


def node_gpu(gpu: Gpu) -> NodeGpuView:
    return NodeGpuView(
        name=gpu.name,
        index=gpu.index,
        model=gpu.record.model or None,
        state=gpu.state,
        reason=gpu.reason or None,
        held=gpu.record.held,
    )
