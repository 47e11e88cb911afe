"""Recognises SGLang's weight cache daemon, which an operator runs to keep a model in GPU memory between launches."""

from __future__ import annotations

from collections.abc import Sequence

import psutil

from infctl.domain.engine.flags import value_of
from infctl.domain.gpu import devices
from infctl.domain.gpu.sample import NodeSample

MODULE = "sglang.srt.weight_cache.daemon"


def is_client(engine_args: Sequence[str]) -> bool:
    return value_of(engine_args, "--weight-cache-mode") == "client"


def find_daemons(sample: NodeSample) -> frozenset[int]:
    """Return the pids of the weight cache daemons that hold GPU memory."""
    return frozenset(filter(_is_daemon, devices.list_owner_pids(sample.gpus)))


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
