"""Maps the ranks on this host to GPUs.

GPUs named in the specification take precedence. Otherwise NVML's list of memory owners decides, and failing that, the
first visible GPUs are assumed. A name is resolved once per launch, because losing a GPU shifts the other indexes.
"""

import re
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace

from infctl.domain.gpu import devices
from infctl.domain.gpu.sample import GpuSample, NodeSample
from infctl_daemon.engine import roles
from infctl_daemon.engine.argv import uses_gpus
from infctl_daemon.node.groups.local_view import LocalLaunch
from infctl_daemon.node.launch.state import Launch

_NUMBERS = re.compile(r"\d+")


@dataclass(frozen=True, slots=True)
class GpuAssignment:
    """`rank` is local to this host; `pid` is 0 until its process exists. `is_owner`: this node owns the group."""

    pci: str
    group: str
    launch: str
    rank: int
    pid: int = 0
    is_owner: bool = True
    started: bool = True


def pcis_of(gpu_names: Iterable[str], sample: NodeSample | None) -> tuple[str, ...]:
    """Resolve indexes, UUIDs or addresses to PCI addresses, with "" for an unknown GPU."""
    gpus = sample.gpus if sample is not None else ()
    matches = (devices.find_device(gpus, name) for name in gpu_names)
    return tuple(device.gpu.pci if device else "" for device in matches)


def complete_sample(sample: NodeSample | None, known: Iterable[GpuSample]) -> NodeSample | None:
    """Complete the sample with known GPUs that are missing from it or no longer report an address."""
    earlier = {gpu.index: gpu for gpu in known if gpu.index >= 0}
    if not earlier:
        return sample
    latest = sample if sample is not None else NodeSample(0.0)
    pcis = {gpu.pci for gpu in latest.gpus}
    lacking = {index: gpu for index, gpu in earlier.items() if gpu.pci not in pcis}
    gpus = []
    for gpu in latest.gpus:
        before = lacking.pop(gpu.index, None)
        if before is not None and not gpu.pci:
            gpu = replace(gpu, pci=before.pci, uuid=gpu.uuid or before.uuid)
        gpus.append(gpu)
    return replace(latest, gpus=(*gpus, *(lacking[index] for index in sorted(lacking))))


class GpuAssignments:
    """Remembers each launch's GPUs until the launch is gone. `visible`: the inherited CUDA_VISIBLE_DEVICES."""

    def __init__(self, visible: str | None = None) -> None:
        self._visible = visible
        self._resolved: dict[str, tuple[str, ...]] = {}
        self._guessed: dict[str, tuple[str, ...]] = {}

    def of(self, launches: Iterable[LocalLaunch], sample: NodeSample | None) -> tuple[GpuAssignment, ...]:
        """Return the assignments of every launch that still has processes here."""
        running = [local.running for local in launches if local.running is not None and not local.gone]
        names = {launch.name for launch in running}
        self._resolved = {name: pcis for name, pcis in self._resolved.items() if name in names}
        self._guessed = {name: pcis for name, pcis in self._guessed.items() if name in names}
        return tuple(use for launch in running for use in self._assign(launch, sample))

    def _assign(self, launch: Launch, sample: NodeSample | None) -> Iterable[GpuAssignment]:
        spec = launch.spec
        is_owner = launch.node_rank == 0
        ranks = _rank_pids(launch)
        gpu_names = spec.placement[launch.node_rank].gpus
        gpus: tuple[str, ...] = ()
        if gpu_names:
            gpus = self._resolve_named(launch.name, gpu_names, sample)
        elif uses_gpus(spec, launch.node_rank):
            gpus = self._find_unnamed(launch, sample)
        for rank, pci in enumerate(gpus):
            if pci:
                pid = ranks[rank] if rank < len(ranks) else 0
                yield GpuAssignment(pci, spec.name, launch.name, rank, pid, is_owner, launch.tree is not None)

    def _resolve_named(self, launch: str, gpu_names: Sequence[str], sample: NodeSample | None) -> tuple[str, ...]:
        pcis = pcis_of(gpu_names, sample)
        previous = self._resolved.get(launch, ())
        if len(previous) == len(pcis):
            pcis = tuple(old or new for old, new in zip(previous, pcis, strict=True))
        self._resolved[launch] = pcis
        return pcis

    def _find_unnamed(self, launch: Launch, sample: NodeSample | None) -> tuple[str, ...]:
        gpus = sample.gpus if sample is not None else ()
        pids = {process.ident.pid for process in launch.tree.living} if launch.tree else set()
        owned = {gpu.pci for gpu in gpus if devices.list_owner_pids([gpu]) & pids} | set(
            self._resolved.get(launch.name, ())
        )
        if owned:
            self._resolved[launch.name] = tuple(sorted(owned))
            return self._resolved[launch.name]
        if gpus:
            first = devices.by_default(gpus, self._visible)[: launch.spec.ranks_per_host]
            self._guessed[launch.name] = tuple(device.gpu.pci for device in first)
        return self._guessed.get(launch.name, ())


def _rank_pids(launch: Launch) -> list[int]:
    """Return the pids of the local ranks, in rank order."""
    living = launch.tree.living if launch.tree else []
    ranks = [
        process
        for process in living
        if roles.is_serving_process(process.title, process.parent) and roles.count_ranks([process.title])
    ]
    return [
        process.ident.pid
        for process in sorted(ranks, key=lambda process: [int(n) for n in _NUMBERS.findall(process.title)])
    ]
