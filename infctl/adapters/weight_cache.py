"""Recognises SGLang's weight cache daemon, which an operator runs to keep a model in GPU memory between launches."""

import os
from collections.abc import Sequence
from pathlib import Path

import psutil

from infctl.domain.engine.flags import value_of
from infctl.domain.gpu import devices
from infctl.domain.gpu.sample import NodeSample

MODULE = "sglang.srt.weight_cache.daemon"
GPU_DEVICES = "/dev/nvidia"


def is_client(engine_args: Sequence[str]) -> bool:
    return value_of(engine_args, "--weight-cache-mode") == "client"


def find_daemons(sample: NodeSample) -> frozenset[int]:
    """Return NVML's pids of the weight cache daemons that hold GPU memory.

    In a container NVML may give the host's pids. While a daemon uses a GPU there, any of them may be its own.
    """
    owners = devices.list_owner_pids(sample.gpus)
    if owners and not any(map(psutil.pid_exists, owners)) and any(map(_uses_gpu, find_processes())):
        return frozenset(owners)
    return frozenset(filter(_is_daemon, owners))


def find_processes() -> set[int]:
    """Return the pids of all weight cache daemons, whatever NVML calls them."""
    return set(filter(_is_daemon, psutil.pids()))


def _is_daemon(pid: int) -> bool:
    """With several ranks, the memory is held by children of the process that the operator started."""
    try:
        process = psutil.Process(pid)
        return MODULE in process.cmdline() or MODULE in psutil.Process(process.ppid()).cmdline()
    except psutil.Error:
        return False


def _uses_gpu(pid: int) -> bool:
    try:
        return any(os.readlink(link).startswith(GPU_DEVICES) for link in Path(f"/proc/{pid}/fd").iterdir())
    except OSError:
        return False
