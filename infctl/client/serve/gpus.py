"""Finds the GPUs that the replicas may use."""

from __future__ import annotations

from infctl.domain.errors import ConfigError
from infctl.domain.gpu import devices
from infctl.domain.gpu.devices import Device
from infctl.domain.gpu.sample import NodeSample
from infctl.domain.gpu.start_check import broken, occupied


def usable(
    sample: NodeSample,
    visible: str | None,
    replicas: int,
    ranks: int,
    *,
    first: int = 0,
    step: int = 1,
    allowed_pids: frozenset[int] = frozenset(),
) -> tuple[list[str], list[str]]:
    """Return the free GPUs as UUIDs, and notes for the user. Raises ConfigError if too few are free.

    `visible` is CUDA_VISIBLE_DEVICES; `first` and `step` are SGLang's `--base-gpu-id` and `--gpu-id-step`.
    """
    gpus = devices.list_devices(sample.gpus)
    if visible is not None:
        gpus = [_named(sample, name.strip()) for name in visible.split(",") if name]
    free: list[Device] = []
    notes = []
    for gpu in gpus[first::step]:
        problem = broken(gpu.gpu) or occupied(gpu, own_pids=allowed_pids).partition(" (to skip")[0]
        if problem := problem or ("NCCL cannot connect MIG instances" if gpu.mig and ranks > 1 else ""):
            notes.append(f"GPU {_label(gpu)} is skipped: {problem}")
        elif gpu not in free:
            free.append(gpu)
    needed = replicas * ranks
    if len(free) < needed:
        raise ConfigError(
            "\n".join([f"too few free GPUs: {needed} needed ({replicas} x {ranks} ranks), {len(free)} found", *notes]),
            reason="TooFewGpus",
            hint="each rank needs a GPU of its own: lower --replicas or --tp, or check CUDA_VISIBLE_DEVICES",
        )
    notes.append(f"GPUs for the replicas: {','.join(map(_label, free))}")
    if len(free) > needed:
        notes.append(f"{len(free) - needed} of {len(free)} free GPUs stay idle; raise --replicas or --tp to use them")
    return [gpu.name for gpu in free], notes


def _label(device: Device) -> str:
    return device.mig.uuid if device.mig else str(device.gpu.index)


def _named(sample: NodeSample, name: str) -> Device:
    """Return the GPU or MIG instance with this index or UUID prefix. Raises ConfigError."""
    device = devices.find_device(sample.gpus, name)
    if device is None:
        raise ConfigError(f"CUDA_VISIBLE_DEVICES: {name!r} does not name one of this machine's {len(sample.gpus)} GPUs")
    return device
