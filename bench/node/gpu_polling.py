"""Measures the cost of sampling eight GPUs every five seconds.

It reports the NVML child's CPU and memory, and the daemon's CPU with and without GPU monitoring. NVML is a stub, so a
real driver's time is not included.
"""

import asyncio
import time
from contextlib import suppress
from pathlib import Path
from typing import Any

import psutil

from bench.node.gpu_host import gpu_host

GPUS = 8
SETTLE_SECONDS = 8.0  # seconds after the start


async def polling(*, quick: bool) -> dict[str, Any]:
    async with gpu_host(GPUS) as host:
        host.gpus.nvml.configure(poll=2000)  # the stub polls for events, which a real driver does not
        watching = host.start("n1", sampleSeconds=5.0)
        blind = host.start("n2", watch="off")
        await asyncio.sleep(SETTLE_SECONDS)
        child = next(
            process.pid
            for process in psutil.Process(watching).children()
            if "nvml_child" in " ".join(process.cmdline())
        )
        pids = (child, watching, blind)
        before = [cpu(pid) for pid in pids]
        began = time.monotonic()
        await asyncio.sleep(15.0 if quick else 60.0)
        took = time.monotonic() - began
        spent = [100.0 * (cpu(pid) - old) / took for pid, old in zip(pids, before, strict=True)]
        memory = psutil.Process(child).memory_full_info()
        return {
            "gpus": GPUS,
            "interval_s": 5.0,
            "seconds": round(took),
            "cpu_percent": round(spent[0], 3),
            "rss_mb": round(memory.rss / 2**20, 1),
            "pss_mb": round(memory.pss / 2**20, 1),
            "noded_cpu_percent": round(spent[1], 3),
            "noded_without_cpu_percent": round(spent[2], 3),
        }


def cpu(pid: int) -> float:
    """Return the CPU seconds of all threads from schedstat; tick counters are too coarse."""
    total = 0
    for task in Path(f"/proc/{pid}/task").iterdir():
        with suppress(OSError):
            total += int((task / "schedstat").read_text().split()[0])
    return total / 1e9
