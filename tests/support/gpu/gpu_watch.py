"""Runs a node's GPU monitoring in the test process, on fake GPUs and without the rest of the daemon."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

from infctl.domain.gpu.status import GpuView, views
from infctl.store.gpu_records import GpuResetPolicy, Policy
from infctl_daemon.node.cluster.snapshot import ClusterSnapshot
from infctl_daemon.node.gpu.assignments import GpuAssignment
from infctl_daemon.node.gpu.sources import GpuSources
from infctl_daemon.node.gpu.watch import GpuWatch
from infctl_daemon.runtime.log import get
from tests.support.clusters.noded import until
from tests.support.gpu.gpus import FakeGpus
from tests.support.gpu.nvml import library


class Watched:
    """`used` are the launches that the watch is told of; `events` what it said: kind, message, fault id."""

    def __init__(self, folder: Path, gpus: FakeGpus, **more: Any) -> None:
        self.gpus = gpus
        self.world = ClusterSnapshot()
        self.events: list[tuple[str, str, str]] = []
        self.used: tuple[GpuAssignment, ...] = ()
        context: Any = SimpleNamespace(
            node="n1", state_dir=folder, log=get("test"), world=self.world, gpu_doubts={},
            events=SimpleNamespace(emit=self._say), containers=SimpleNamespace(user=None),
        )  # fmt: skip
        self.context = context
        log = gpus.kernel.path
        sources = GpuSources(folder / "gpu", context.log, kernel_log=log, library=str(library()), period=1.0)
        self.watch = GpuWatch(context, sources, {}, {}, lambda: None, lambda finding: None, **more)
        self.watch.uses = lambda: self.used  # type: ignore[method-assign]
        self.watch.resets._uses = self.watch._admission._uses = self.watch.uses
        self._seen: set[str] = set()

    def _say(self, kind: str, subject: str, *, message: str = "", fault_id: str = "", **fields: Any) -> None:
        self.events.append((kind, message, fault_id))

    def said(self, kind: str) -> list[tuple[str, str]]:
        """Message and fault id of each event of this kind."""
        return [(message, fault) for one, message, fault in self.events if one == kind]

    def allow_resets(self, per_day: int = 1) -> None:
        self.world.policy = Policy(gpu_reset=GpuResetPolicy(enabled=True, per_day=per_day))

    def view(self, index: int) -> GpuView | None:
        return next((one for one in views(self.watch.state, time.time()) if one.index == index), None)

    async def is_open(self, index: int, key: str, seconds: float = 10.0) -> str:
        """The id of the next settled finding of a GPU that was not asked for yet; it may be closed by now."""

        async def look() -> str:
            view = self.view(index)
            if view is None:
                return ""
            closed = (one for one in self.watch.state.closed if one.pci == view.pci)
            found = (one.id for one in (*view.findings, *closed) if one.key == key and one.settled)
            return next((one for one in found if one not in self._seen), "")

        found = await until(look, seconds, f"{key} on GPU {index}")
        self._seen.add(found)
        return found

    async def closed(self, finding: str, seconds: float = 15.0) -> None:
        async def look() -> bool:
            return finding not in self.watch.state.open

        await until(look, seconds, f"{finding} is closed")

    async def looks(self, times: int = 3) -> None:
        """So many more looks at the GPUs."""
        for _ in range(times):
            before = self.watch.sample

            async def newer(before: Any = before) -> bool:
                return self.watch.sample is not before

            await until(newer, 20.0, "another look")


@contextlib.asynccontextmanager
async def watched(folder: Path, **more: Any) -> AsyncIterator[Watched]:
    """Running, and having looked once; `INFCTL_NVML_STUB` has to name the scenario of `<folder>`."""
    gpus = FakeGpus(folder)
    made = Watched(folder, gpus, **more)
    task = asyncio.create_task(made.watch.run())
    try:

        async def looked() -> bool:
            return made.watch.sample is not None

        await until(looked, 20.0, "the first look")
        yield made
    finally:
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)
        gpus.close()
