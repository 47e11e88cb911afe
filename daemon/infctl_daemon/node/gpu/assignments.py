"""Maps the ranks on this host to GPUs.

GPUs named in the specification take precedence. Otherwise NVML's list of memory owners decides, and failing that, the
first visible GPUs are assumed. A name is resolved once per launch, because losing a GPU shifts the other indexes.
"""

from __future__ import annotations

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
    """`rank` is local to this host; `pid` is 0 until its process exists. `ours`: this node owns the group."""

    pci: str
    group: str
    launch: str
    rank: int
    pid: int = 0
    ours: bool = True
    started: bool = True


def pcis_of(named: Iterable[str], sample: NodeSample | None) -> tuple[str, ...]:
    """Resolve indexes, UUIDs or addresses to PCI addresses, with "" for an unknown GPU."""
    gpus = sample.gpus if sample is not None else ()
    found = (devices.named(gpus, name) for name in named)
    return tuple(one.gpu.pci if one else "" for one in found)


def mapped(sample: NodeSample | None, known: Iterable[GpuSample]) -> NodeSample | None:
    """Complete the sample with known GPUs that are missing from it or no longer report an address."""
    earlier = {gpu.index: gpu for gpu in known if gpu.index >= 0}
    if not earlier:
        return sample
    looked = sample if sample is not None else NodeSample(0.0)
    pcis = {gpu.pci for gpu in looked.gpus}
    lacking = {index: gpu for index, gpu in earlier.items() if gpu.pci not in pcis}
    gpus = []
    for gpu in looked.gpus:
        before = lacking.pop(gpu.index, None)
        if before is not None and not gpu.pci:
            gpu = replace(gpu, pci=before.pci, uuid=gpu.uuid or before.uuid)
        gpus.append(gpu)
    return replace(looked, gpus=(*gpus, *(lacking[index] for index in sorted(lacking))))


class GpuAssignments:
    """Remembers each launch's GPUs until the launch is gone. `visible`: the inherited CUDA_VISIBLE_DEVICES."""

    def __init__(self, visible: str | None = None) -> None:
        self._visible = visible
        self._seen: dict[str, tuple[str, ...]] = {}
        self._guessed: dict[str, tuple[str, ...]] = {}

    def of(self, here: Iterable[LocalLaunch], sample: NodeSample | None) -> tuple[GpuAssignment, ...]:
        """Return the assignments of every launch that still has processes here."""
        running = [one.running for one in here if one.running is not None and not one.gone]
        names = {launch.name for launch in running}
        self._seen = {name: seat for name, seat in self._seen.items() if name in names}
        self._guessed = {name: seat for name, seat in self._guessed.items() if name in names}
        return tuple(use for launch in running for use in self._of(launch, sample))

    def _of(self, launch: Launch, sample: NodeSample | None) -> Iterable[GpuAssignment]:
        spec = launch.spec
        ours = launch.node_rank == 0
        ranks = _rank_pids(launch)
        named = spec.placement[launch.node_rank].gpus
        gpus: tuple[str, ...] = ()
        if named:
            gpus = self._named(launch.name, named, sample)
        elif uses_gpus(spec, launch.node_rank):
            gpus = self._unnamed(launch, sample)
        for rank, pci in enumerate(gpus):
            if pci:
                pid = ranks[rank] if rank < len(ranks) else 0
                yield GpuAssignment(pci, spec.name, launch.name, rank, pid, ours, launch.tree is not None)

    def _named(self, launch: str, named: Sequence[str], sample: NodeSample | None) -> tuple[str, ...]:
        now = pcis_of(named, sample)
        before = self._seen.get(launch, ("",) * len(now))
        seat = tuple(old or new for old, new in zip(before, now, strict=True)) if len(before) == len(now) else now
        self._seen[launch] = seat
        return seat

    def _unnamed(self, launch: Launch, sample: NodeSample | None) -> tuple[str, ...]:
        gpus = sample.gpus if sample is not None else ()
        pids = {one.ident.pid for one in launch.tree.living} if launch.tree else set()
        owned = {gpu.pci for gpu in gpus if _owners(gpu) & pids} | set(self._seen.get(launch.name, ()))
        if owned:
            self._seen[launch.name] = tuple(sorted(owned))
            return self._seen[launch.name]
        if gpus:
            first = devices.by_default(gpus, self._visible)[: launch.spec.ranks_per_host]
            self._guessed[launch.name] = tuple(one.gpu.pci for one in first)
        return self._guessed.get(launch.name, ())


def _rank_pids(launch: Launch) -> list[int]:
    """Return the pids of the local ranks, in rank order."""
    living = launch.tree.living if launch.tree else []
    ranks = [one for one in living if roles.serves(one.title, one.parent) and roles.ranks([one.title])]
    return [one.ident.pid for one in sorted(ranks, key=lambda one: [int(n) for n in _NUMBERS.findall(one.title)])]


def _owners(gpu: GpuSample) -> set[int]:
    mig = [owner for part in gpu.mig_instances or () for owner in part.owners or ()]
    return {owner.pid for owner in (*(gpu.owners or ()), *mig)}
