"""The GPUs in a snapshot: listing, lookup by name and current state.

Invariant: while a node's daemon is not responding, the state of its GPUs is unknown, whatever was last recorded. Their
findings are still shown.
"""

from dataclasses import dataclass

from infctl.domain.errors import NotFound, UsageError
from infctl.domain.gpu.types import FaultClass, GpuState, RecoveryAction, normal_pci
from infctl.store.records.cluster import NodeSpec
from infctl.store.records.gpus import FindingRecord, GpuCordon, GpuRecord, is_taken
from infctl.view.kinds import nearest
from infctl.view.models.gpu import FindingView, NodeGpuView
from infctl.view.state.snapshot import Snapshot

LEASE_GONE = "LeaseGone"


@dataclass(frozen=True, slots=True)
class Gpu:
    """A GPU on a node. `is_node_live`: the daemon that wrote `record` still holds its lease."""

    node: str
    record: GpuRecord
    driver: str
    is_node_live: bool
    cordon: GpuCordon | None = None

    @property
    def slot(self) -> str:
        """The address that stays the same when the card is replaced."""
        return f"gpu/{self.node}/{self.record.pci}"

    @property
    def name(self) -> str:
        return self.record.name

    @property
    def state(self) -> str:
        return self.record.state if self.is_node_live else str(GpuState.UNKNOWN)

    @property
    def reason(self) -> str:
        return self.record.reason if self.is_node_live else LEASE_GONE

    @property
    def index(self) -> int | None:
        return self.record.index if self.record.index >= 0 else None

    @property
    def groups(self) -> str:
        return ",".join(self.record.groups)


def gpus_of(snapshot: Snapshot, node: str) -> list[Gpu]:
    """Return a node's GPUs by index; those without an index come last."""
    status = snapshot.node_status.get(node)
    if status is None:
        return []
    spec = snapshot.node_specs.get(node, NodeSpec())
    is_live = node in snapshot.node_leases
    gpus = [Gpu(node, record, status.gpu_driver, is_live, spec.find_cordon(record.pci)) for record in status.gpus]
    return sorted(gpus, key=lambda gpu: (gpu.record.index < 0, gpu.record.index, gpu.record.pci))


def every_gpu(snapshot: Snapshot) -> list[Gpu]:
    return [gpu for node in sorted(snapshot.node_status) for gpu in gpus_of(snapshot, node)]


def groups_on_gpu(snapshot: Snapshot, gpu: Gpu) -> list[str]:
    """Return the groups that run on the GPU, or whose specs name it."""
    return sorted(
        name
        for name, spec in snapshot.groups.items()
        if name in gpu.record.groups
        or any(host.node == gpu.node and is_taken(gpu.record, host.gpus, 0) for host in spec.placement)
    )


def find_gpu(snapshot: Snapshot, query: str) -> Gpu:
    """Find a GPU by name, UUID, UUID prefix, `node/index` or PCI address.

    Raises NotFound, or UsageError if several match.
    """
    gpus = every_gpu(snapshot)
    text = query.removeprefix("gpu/").lower()
    exact = [gpu for gpu in gpus if text and text in (gpu.name, gpu.record.uuid.lower())]
    node, slash, index = text.rpartition("/")
    if slash:
        matches = [gpu for gpu in gpus if gpu.node == node and _is_at(gpu, index)]
    elif pci := normal_pci(text):
        matches = [gpu for gpu in gpus if gpu.record.pci == pci]
    else:
        matches = [gpu for gpu in gpus if text and text != "gpu-" and gpu.name.startswith((text, f"gpu-{text}"))]
    matches = exact or matches
    # a moved card is also listed in its old node's record
    if len({gpu.name for gpu in matches}) == 1 and sum(gpu.is_node_live for gpu in matches) == 1:
        matches = [gpu for gpu in matches if gpu.is_node_live]
    if len(matches) == 1:
        return matches[0]
    if matches:
        raise UsageError(
            f"{query!r} matches {len(matches)} GPUs: {', '.join(_format_location(gpu) for gpu in matches[:8])}"
            + (", …" if len(matches) > 8 else ""),
            reason="Ambiguous",
            hint="use a longer prefix, or NODE/INDEX",
        )
    suggestion = nearest(text, [gpu.name for gpu in gpus])
    raise NotFound(f"no GPU {query!r}", hint=f"did you mean gpu/{suggestion}?" if suggestion else "infctl gpu ls")


def _is_at(gpu: Gpu, position: str) -> bool:
    """Match an index or a PCI address."""
    if position.isdecimal():
        return str(gpu.record.index) == position
    return gpu.record.pci == normal_pci(position) != ""


def _format_location(gpu: Gpu) -> str:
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


def class_weight(fault_class: str) -> int:
    """Return a fault class's severity; a class from a newer daemon counts as unknown."""
    return FaultClass(fault_class).weight if fault_class in _CLASSES else FaultClass.UNKNOWN.weight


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
