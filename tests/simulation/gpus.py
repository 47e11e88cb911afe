"""The GPUs of simulated hosts. The daemon reads its kernel log as usual; NVML and the compute check are fakes."""

import asyncio
import json
import os
import time
from collections import defaultdict
from pathlib import Path

from infctl.domain.gpu.sample import CheckResult
from infctl_daemon.gpu import canary
from infctl_daemon.gpu.nvml.simulated import SimulatedGpus
from infctl_daemon.node.gpu import sources
from tests.simulation.poison import before_exception
from tests.simulation.system import kernel
from tests.support.gpu.gpus import KernelLog

CHECK_SECONDS = 15.0  # a guess; most of it is the import of torch
MMU_FAULT = 31  # the Xid of an illegal address


class Gpus:
    """The compute check fails on the `faulty` hosts."""

    def __init__(self, folder: Path, per_host: int = 1) -> None:
        self.faulty: set[str] = set()
        self._folder = folder
        self._per_host = per_host
        self._logs: dict[str, KernelLog] = defaultdict(KernelLog)
        sources.NvmlMonitor = self._make_monitor
        canary.run_level2 = self._check

    def write_config(self, host: str, **settings) -> Path:
        kernel_log = f"/proc/self/fd/{Path(self._logs[host].path).name}"  # simulated processes share their descriptors
        gpu = {"watch": "on", "kernelLog": kernel_log, **settings}
        config = {"apiVersion": "infctl/v1", "kind": "NodeConfig", "gpu": gpu}
        path = self._folder / f"{host}.yaml"
        path.write_text(json.dumps(config))
        return path

    def log_fault(self, host: str, pid: int, xid: int = MMU_FAULT) -> None:
        self._logs[host].xid(0, xid, "MMU Fault: ENGINE GRAPHICS", pid)

    def log_poison(self, exit_seconds: float = 1.0) -> None:
        """A poison request faults on its GPU, and its rank raises the exception so much later."""

        def fault() -> None:
            self.log_fault(kernel.current.process.host, os.getpid())
            time.sleep(exit_seconds)

        before_exception(fault)

    def _make_monitor(self, notify, _log, *, library: str, interval: float) -> SimulatedGpus:
        return SimulatedGpus(notify, self._per_host, interval)

    async def _check(self, _python: str, gpus: tuple[str, ...], *_, **__) -> canary.CanaryResult:
        await asyncio.sleep(CHECK_SECONDS)
        if kernel.current.process.host in self.faulty:
            return canary.CanaryResult(2, CheckResult.BAD, "an illegal memory access", gpus=gpus, bad=gpus)
        return canary.CanaryResult(2, CheckResult.OK, gpus=gpus)
