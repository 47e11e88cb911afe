"""Runs the two sources of GPU events: the kernel log and the NVML child. Each survives a failure of the other."""

import asyncio
import os
from collections import deque
from collections.abc import Callable
from pathlib import Path

from infctl.domain.gpu.events import GpuEvent, LineSeen
from infctl.domain.gpu.kernel.line import KernelLine
from infctl.domain.gpu.kernel.parse import concerns_gpu, parse_message
from infctl.domain.gpu.kernel.record import split_record
from infctl.domain.gpu.sample import NodeSample
from infctl.store.stamp import text_of
from infctl_daemon.gpu.kernel.reader import KernelLog
from infctl_daemon.gpu.nvml.monitor import NvmlMonitor
from infctl_daemon.gpu.nvml.simulated import SimulatedGpus
from infctl_daemon.runtime.log import Logger

MAX_LINES = 2000
QUIET_SECONDS = {79: 300.0, 119: 60.0, 120: 60.0}  # seconds to leave a GPU alone after these Xids, since calls may hang


class GpuSources:
    """`lines` holds the latest GPU-related kernel lines, with repeats counted.

    With `simulated`, that many fake GPUs replace NVML and the kernel log stays empty.
    """

    def __init__(
        self, folder: Path, log: Logger, *, kernel_log: str, library: str, period: float, simulated: int = 0
    ) -> None:
        self._folder = folder
        self._log = log
        self._path = kernel_log
        self._library = library
        self._simulated = simulated
        self.period = period
        self.lines: deque[str] = deque(maxlen=MAX_LINES)
        self._monitor: NvmlMonitor | SimulatedGpus | None = None
        self._kernel: KernelLog | None = None

    @property
    def last(self) -> NodeSample | None:
        return self._monitor.last if self._monitor is not None else None

    @property
    def age(self) -> float:
        """Seconds since the last NVML sample; infinite before the first."""
        return self._monitor.age() if self._monitor is not None else float("inf")

    @property
    def unhealthy(self) -> str:
        """Why GPU faults would go unnoticed, or ""."""
        if self._kernel is None:
            return "the kernel log reader has not started yet"
        return self._kernel.trouble

    def inject(self, message: str) -> None:
        """Inject a kernel log message, for a drill."""
        if self._kernel is not None:
            self._kernel.inject(message)

    def request_sample(self, pcis: tuple[str, ...]) -> None:
        """Request a sample now."""
        if self._monitor is not None:
            self._monitor.request_sample(pcis)

    def resume_sampling(self, pcis: tuple[str, ...]) -> None:
        """Resume sampling GPUs that were skipped after a fault."""
        if self._monitor is not None:
            for pci in pcis:
                self._monitor.quiet(pci, 0.0)
            self._monitor.request_sample(pcis)

    async def pause(self, seconds: float) -> None:
        """Pause NVML for a reset. Return once its process has exited or is found to be stuck."""
        if self._monitor is not None:
            await self._monitor.release_gpus(seconds)

    def resume(self) -> None:
        """Resume NVML."""
        if self._monitor is not None:
            self._monitor.pause(0.0)

    async def run(self, notify_all: Callable[[list[GpuEvent]], None], notify: Callable[[GpuEvent], None]) -> None:
        """Deliver events until cancelled."""

        def on_events(events: list[GpuEvent]) -> None:
            for event in events:
                if isinstance(event, LineSeen):
                    self._note_line(event)
            notify_all(events)

        empty_pipe = os.pipe2(os.O_DIRECT | os.O_CLOEXEC | os.O_NONBLOCK) if self._simulated else ()
        if empty_pipe:
            self._monitor = SimulatedGpus(notify, self._simulated, self.period)
        else:
            self._monitor = NvmlMonitor(notify, self._log, library=self._library, interval=self.period)
        self._kernel = KernelLog(
            empty_pipe[0] if empty_pipe else self._path, self._folder, on_events, self._log,
            split=split_record, parse=parse_message, concerns=concerns_gpu,
        )  # fmt: skip
        try:
            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(self._monitor.run(), name="nvml monitor")
                tasks.create_task(self._kernel.run(), name="kernel log")
        finally:
            for fd in empty_pipe:
                os.close(fd)

    def _note_line(self, event: LineSeen) -> None:
        self.lines.append(_format_line(event))
        line = event.line
        if not event.replayed and line.xid in QUIET_SECONDS and line.pci and self._monitor is not None:
            self._monitor.quiet(line.pci, QUIET_SECONDS[line.xid])


def _format_line(event: LineSeen) -> str:
    """Format a parsed kernel line as text."""
    line: KernelLine = event.line
    gpu = f" ({line.pci})" if line.pci else ""
    number = f" {line.xid}" if line.xid is not None else ""
    process = f" pid={line.pid} name={line.process}" if line.pid is not None else ""
    repeats = f" [{event.count} times]" if event.count > 1 else ""
    return f"{text_of(event.at * 1000.0)} {line.kind}{gpu}{number}{process}: {line.text}{repeats}"
