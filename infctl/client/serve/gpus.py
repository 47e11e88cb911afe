"""Finds the GPUs that the replicas may use."""

from itertools import takewhile
from typing import NamedTuple

from infctl.domain.errors import ConfigError
from infctl.domain.gpu import devices
from infctl.domain.gpu.devices import Device
from infctl.domain.gpu.sample import NodeSample
from infctl.domain.gpu.start_check import broken, occupied

MAX_USED_SHARE = 0.5  # a desktop takes less, and another engine with its default settings more


class Choice(NamedTuple):
    """`is_shared`: other processes hold memory on one of the GPUs."""

    uuids: list[str]
    notes: list[str]
    is_shared: bool


def usable(
    sample: NodeSample,
    visible: str | None,
    replicas: int,
    ranks: int,
    *,
    first: int = 0,
    step: int = 1,
    allowed_pids: frozenset[int] = frozenset(),
    has_memory_fraction: bool = False,
) -> Choice:
    """Choose the free GPUs, and partly used ones if those are too few or have less room. Raises ConfigError.

    `visible` is CUDA_VISIBLE_DEVICES; `first` and `step` are SGLang's `--base-gpu-id` and `--gpu-id-step`.
    """
    gpus = devices.list_devices(sample.gpus)
    if visible is not None:
        names = takewhile(lambda name: name != "-1", map(str.strip, visible.split(",")))  # CUDA stops there
        gpus = [_named(sample, name) for name in names if name]
    free: list[Device] = []
    in_use: list[tuple[Device, str]] = []
    notes = []
    for gpu in {gpu.name: gpu for gpu in gpus[first::step]}.values():
        if problem := broken(gpu.gpu) or ("NCCL cannot connect MIG instances" if gpu.mig and ranks > 1 else ""):
            notes.append(f"GPU {_label(gpu)} is skipped: {problem}")
        elif use := occupied(gpu, own_pids=allowed_pids).partition(" (to skip")[0]:
            in_use.append((gpu, use))
        else:
            free.append(gpu)
    needed = replicas * ranks
    is_intended = visible is not None or has_memory_fraction
    shareable = [gpu for gpu, _ in in_use if is_intended or _used_share(gpu) <= MAX_USED_SHARE]
    roomiest = sorted([*free, *shareable], key=_free_bytes, reverse=True)[:needed]
    is_shared = any(gpu in shareable for gpu in roomiest)
    if is_shared:
        free = roomiest
    notes += [f"GPU {_label(gpu)} is {'shared' if gpu in free else 'skipped'}: {use}" for gpu, use in in_use]
    free.sort(key=gpus.index)
    if len(free) < needed:
        raise ConfigError(
            "\n".join([f"too few free GPUs: {needed} needed ({replicas} x {ranks} ranks), {len(free)} found", *notes]),
            reason="TooFewGpus",
            hint="each rank needs a GPU: lower --replicas or --tp, or name busy ones in CUDA_VISIBLE_DEVICES",
        )
    notes.append(f"GPUs for the replicas: {','.join(map(_label, free))}")
    if len(free) > needed:
        notes.append(f"{len(free) - needed} of {len(free)} free GPUs stay idle; raise --replicas or --tp to use them")
    return Choice([gpu.name for gpu in free], notes, is_shared)


def _free_bytes(device: Device) -> float:
    return (device.gpu.memory_total or 0) * (1 - _used_share(device))


def _used_share(device: Device) -> float:
    """An instance counts as full, because its size is not sampled."""
    gpu = device.gpu
    if device.mig:
        return 1.0
    return (gpu.memory_used or 0) / gpu.memory_total if gpu.memory_total else 0.0


def _label(device: Device) -> str:
    return device.mig.uuid if device.mig else str(device.gpu.index)


def _named(sample: NodeSample, name: str) -> Device:
    """Return the GPU or MIG instance with this index or UUID prefix. Raises ConfigError."""
    device = devices.find_device(sample.gpus, name)
    if device is None:
        raise ConfigError(f"CUDA_VISIBLE_DEVICES: {name!r} does not name one of this machine's {len(sample.gpus)} GPUs")
    return device
