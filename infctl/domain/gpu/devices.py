"""Resolves the names of GPUs and MIG instances, and the devices of an engine that is given none."""

from collections.abc import Sequence
from dataclasses import dataclass
from itertools import takewhile

from infctl.domain.gpu.sample import GpuSample, MigInstance
from infctl.domain.gpu.types import normal_pci


@dataclass(frozen=True, slots=True)
class Device:
    """What a rank runs on: a whole GPU, or one of its MIG instances."""

    gpu: GpuSample
    mig: MigInstance | None = None

    @property
    def name(self) -> str:
        """Its name for CUDA_VISIBLE_DEVICES."""
        return self.mig.uuid if self.mig else self.gpu.uuid or str(self.gpu.index)

    def __str__(self) -> str:
        return f"GPU {self.gpu.index} ({self.mig.uuid if self.mig else self.gpu.uuid or self.gpu.pci})"


def of_gpu(gpu: GpuSample) -> Device:
    """Return the device that CUDA uses when it is given this GPU: under MIG, the first instance."""
    return Device(gpu, gpu.mig_instances[0] if gpu.mig_instances else None)


def list_devices(gpus: Sequence[GpuSample]) -> list[Device]:
    """List the whole GPUs, and the instances of those that are partitioned."""
    return [Device(gpu, mig) for gpu in gpus for mig in gpu.mig_instances or (None,)]


def list_owner_pids(gpus: Sequence[GpuSample]) -> set[int]:
    """Return the processes that hold GPU memory. In a container, NVML may give the host's pids, or none."""
    return {owner.pid for device in list_devices(gpus) for owner in (device.mig or device.gpu).owners or ()}


def find_device(gpus: Sequence[GpuSample], name: str) -> Device | None:
    """Find a device by index, PCI address, UUID or unique prefix of a UUID."""
    alias = name.strip().lower()
    if alias.startswith("mig-"):
        matches = [device for device in list_devices(gpus) if device.name.lower().startswith(alias)]
    elif alias.startswith("gpu-"):
        exact = [gpu for gpu in gpus if gpu.uuid.lower() == alias]
        matches = [of_gpu(gpu) for gpu in exact or gpus if gpu.uuid.lower().startswith(alias)]
    else:
        pci = normal_pci(alias)
        matches = [of_gpu(gpu) for gpu in gpus if alias == str(gpu.index) or (pci and pci == normal_pci(gpu.pci))][:1]
    return matches[0] if len(matches) == 1 else None


def as_indexes(gpus: Sequence[GpuSample], names: Sequence[str]) -> list[str]:
    """Return the named GPUs' indexes in bus order, or the names themselves if CUDA might count differently.

    CUDA leaves out a GPU that is lost or partitioned, while NVML may still count it.
    """
    in_bus_order = sorted(gpus, key=lambda gpu: gpu.pci)
    for position, gpu in enumerate(in_bus_order):
        if gpu.index != position or gpu.error or gpu.left_alone or gpu.recovery_action or gpu.mig:
            return list(names)
    indexes = [str(device.gpu.index) for name in names if (device := find_device(gpus, name))]
    return indexes if len(indexes) == len(names) else list(names)


def by_default(gpus: Sequence[GpuSample], visible: str | None) -> list[Device]:
    """Return the devices of an engine that names none, in rank order. `visible` is its CUDA_VISIBLE_DEVICES.

    CUDA numbers different models fastest first, for which the memory size stands in. It ignores the list from its
    first invalid entry on.
    """
    if len({gpu.name for gpu in gpus}) > 1 and all(gpu.memory_total for gpu in gpus):
        gpus = sorted(gpus, key=lambda gpu: -(gpu.memory_total or 0))
    numbered = {str(number): of_gpu(gpu) for number, gpu in enumerate(gpus)}
    if visible is None:
        return list(numbered.values())
    listed = (numbered.get(name.strip()) or find_device(gpus, name) for name in visible.split(","))
    return [device for device in takewhile(bool, listed) if device]
