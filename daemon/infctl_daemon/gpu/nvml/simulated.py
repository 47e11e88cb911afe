"""Always-healthy simulated GPUs with the interface of `NvmlMonitor`, for trials and drills."""

import asyncio
import time
from collections.abc import Callable, Iterable

from infctl.domain.gpu.events import GpuEvent, MonitorChanged, SampleTaken
from infctl.domain.gpu.sample import GpuSample, NodeSample
from infctl.domain.gpu.types import normal_pci

MODEL = "simulated"
_MEMORY = 80 << 30


def sample_of(count: int, at: float) -> NodeSample:
    """Return a sample of `count` GPUs at the Unix time `at`."""
    gpus = tuple(
        GpuSample(
            index,
            normal_pci(f"0000:{index + 0x10:02x}:00"),
            uuid=f"GPU-{index:08x}-0000-0000-0000-000000000000",
            name=MODEL,
            memory_total=_MEMORY,
            memory_used=0,
        )
        for index in range(count)
    )
    return NodeSample(at, driver=MODEL, library=MODEL, gpus=gpus)


class SimulatedGpus:
    """Calls `notify` with a sample every `interval` seconds, and on request."""

    def __init__(self, notify: Callable[[GpuEvent], None], count: int, interval: float) -> None:
        self._notify = notify
        self._count = count
        self._interval = interval
        self._sample_requested = asyncio.Event()
        self.last: NodeSample | None = None

    def age(self) -> float:
        return time.time() - self.last.at if self.last is not None else float("inf")

    def request_sample(self, pcis: Iterable[str] = ()) -> None:
        self._sample_requested.set()

    def quiet(self, pci: str, seconds: float) -> None:
        """Do nothing: a simulated GPU cannot hang."""

    def pause(self, seconds: float) -> None:
        """Do nothing: no process has the GPUs open."""

    async def release_gpus(self, seconds: float) -> None:
        return None

    async def run(self) -> None:
        """Deliver samples until cancelled."""
        self._notify(MonitorChanged(True))
        while True:
            self._sample_requested.clear()
            self.last = sample_of(self._count, time.time())
            self._notify(SampleTaken(self.last))
            try:
                async with asyncio.timeout(self._interval):
                    await self._sample_requested.wait()
            except TimeoutError:
                continue
