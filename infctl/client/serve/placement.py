"""Decides which accelerators the replicas use, and what the daemon checks before it starts one there."""

import math
import os
from dataclasses import dataclass, field
from typing import Any

from infctl.adapters import weight_cache
from infctl.client.local import host
from infctl.client.serve import gpus
from infctl.client.serve.arguments import SglangArguments
from infctl.domain.engine.flags import value_of
from infctl.domain.errors import ConfigError
from infctl.domain.gpu.sample import NodeSample
from infctl.domain.gpu.start_check import ANY_MEMORY_MIB

_STANDBY_GIB = 1.5  # a CUDA context and NCCL's buffers, by a public log of eight ranks


@dataclass(frozen=True, slots=True)
class Placement:
    """`spec` is the pool's `placement`, and `gpu_settings` the `gpu` section of node.yaml."""

    spec: dict[str, Any]
    notes: list[str] = field(default_factory=list)
    gpu_settings: dict[str, Any] = field(default_factory=dict)


def place(
    arguments: SglangArguments, sample: NodeSample, hardware: str, replicas: int, ranks: int, *, standby: bool
) -> Placement:
    """Raises ConfigError."""
    first = arguments.number("--base-gpu-id", 0, least=0)
    step = arguments.number("--gpu-id-step", 1)
    if hardware not in ("cuda", "cpu"):
        if (replicas, first, step) != (1, 0, 1):
            raise ConfigError(
                "--replicas, --base-gpu-id and --gpu-id-step need NVIDIA GPUs or --device cpu",
                hint="write a Group for each replica, with its devices in spec.env, and run infctl apply",
            )
        note = "NVML does not see this machine's accelerators; serving without GPU health"
        return Placement({"useGpus": False, "maxPerNode": 1}, [note])  # a second engine would take the same devices
    if not sample.gpus:
        raise ConfigError(
            f"no NVIDIA GPU was found: {sample.error_text or 'NVML lists none'}",
            reason="NoGpu",
            hint="add --device cpu to run SGLang on the CPU, or --engine sim to simulate it",
        )
    choice = gpus.usable(
        sample,
        os.environ.get("CUDA_VISIBLE_DEVICES"),
        replicas,
        ranks,
        first=first,
        step=step,
        allowed_pids=weight_cache.find_daemons(sample) if weight_cache.is_client(arguments.rest) else frozenset(),
        has_memory_fraction=value_of(arguments.rest, "--mem-fraction-static") is not None,
    )
    notes = [*choice.notes, *host.list_blind_spots(sample)]
    if standby:
        notes.append(_describe_standby_memory(sample))
    settings: dict[str, Any] = {"watch": "on"}  # WSL2 and some sandboxes show no GPU on the PCI bus
    if replicas == 1 or choice.is_shared:  # SGLang sizes its pools by the memory that it finds free
        settings |= {"foreignMemoryMib": ANY_MEMORY_MIB, "unownedMemoryMib": ANY_MEMORY_MIB}
    if replicas == 1:
        settings |= {"requireNvml": False, "requireFabric": False}
    return Placement({"gpus": choice.uuids}, notes, settings)


def _describe_standby_memory(sample: NodeSample) -> str:
    note = f"the standby takes up to about {_STANDBY_GIB} GiB of each GPU from SGLang's reserve for activations"
    advice = "if the engine runs out of memory, lower --mem-fraction-static"
    if sizes := [gpu.memory_total for gpu in sample.gpus if gpu.memory_total]:
        percent = math.ceil(100 * _STANDBY_GIB * 2**30 / min(sizes))
        advice += f" by {percent / 100}"
    return f"{note}; {advice}"
