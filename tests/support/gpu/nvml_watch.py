"""Runs the NVML monitor on the stub library and collects its events."""

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import Any

import structlog

from infctl.domain.gpu.events import DeviceEvent, DriverSilent, GpuEvent, MonitorChanged, SampleTaken
from infctl.domain.gpu.sample import GpuSample, NodeSample
from infctl_daemon.gpu.nvml.monitor import NvmlMonitor
from tests.support.gpu.nvml import Scenario, library

PATIENCE = 45.0


class Watch:
    def __init__(self, stub: Scenario, **options: Any) -> None:
        self.stub = stub
        self.all_events: list[GpuEvent] = []
        self.pids: list[int] = []
        options = {"library": str(library()), "interval": 0.1, "init_deadline": 20.0, **options}
        self.monitor = NvmlMonitor(self._record, structlog.get_logger(), env=stub.env, **options)

    def _record(self, event: GpuEvent) -> None:
        self.all_events.append(event)
        if self.monitor.pid and self.monitor.pid not in self.pids:
            self.pids.append(self.monitor.pid)

    def of[T](self, kind: type[T]) -> list[T]:
        return [event for event in self.all_events if isinstance(event, kind)]

    @property
    def samples(self) -> list[NodeSample]:
        return [event.sample for event in self.of(SampleTaken)]

    @property
    def events(self) -> list[DeviceEvent]:
        return self.of(DeviceEvent)

    @property
    def silences(self) -> list[DriverSilent]:
        return self.of(DriverSilent)

    @property
    def changes(self) -> list[MonitorChanged]:
        return self.of(MonitorChanged)

    async def until(self, condition: Callable[[], object]) -> None:
        deadline = time.monotonic() + PATIENCE
        while not condition():
            assert time.monotonic() < deadline, f"it did not come: {self.all_events[-8:]}"
            await asyncio.sleep(0.01)

    async def sample(self, condition: Callable[[NodeSample], object] = lambda sample: True) -> NodeSample:
        """The first one from now on of which `condition` holds."""
        begin = len(self.all_events)

        def list_matching() -> list[NodeSample]:
            return [e.sample for e in self.all_events[begin:] if isinstance(e, SampleTaken) and condition(e.sample)]

        await self.until(list_matching)
        return list_matching()[0]

    async def gpu(self, index: int, condition: Callable[[GpuSample], object] = lambda gpu: True) -> GpuSample:
        sample = await self.sample(lambda s: len(s.gpus) > index and condition(s.gpus[index]))
        return sample.gpus[index]


@contextlib.asynccontextmanager
async def watching(
    folder: Path, *, count: int = 8, stub: Scenario | None = None, **options: Any
) -> AsyncIterator[Watch]:
    """Runs until the block is left, and then it is over in time."""
    watch = Watch(stub or Scenario(folder, count=count), **options)
    task = asyncio.create_task(watch.monitor.run())
    try:
        yield watch
    finally:
        task.cancel()
        done, _ = await asyncio.wait({task}, timeout=PATIENCE)
        assert done, "the monitor cannot be ended"
