"""Runs a node's GPU monitoring in the test process, on fake GPUs and without the rest of the daemon."""

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

from infctl.domain.gpu.status import GpuView, views
from infctl.store.records.gpus import GpuResetPolicy, Policy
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

    def __init__(self, folder: Path, gpus: FakeGpus, **options: Any) -> None:
        self.gpus = gpus
        self.cluster = ClusterSnapshot()
        self.events: list[tuple[str, str, str]] = []
        self.used: tuple[GpuAssignment, ...] = ()
        context: Any = SimpleNamespace(
            node="n1", state_dir=folder, log=get("test"), cluster=self.cluster, gpu_doubts={},
            events=SimpleNamespace(emit=self._record_event), containers=SimpleNamespace(user=None),
        )  # fmt: skip
        self.context = context
        log = gpus.kernel.path
        sources = GpuSources(folder / "gpu", context.log, kernel_log=log, library=str(library()), period=1.0)
        self.watch = GpuWatch(context, sources, {}, {}, lambda: None, lambda finding: None, **options)
        self.watch.uses = lambda: self.used  # type: ignore[method-assign]
        self.watch.resets._uses = self.watch._admission._uses = self.watch.uses
        self._returned_ids: set[str] = set()

    def _record_event(self, kind: str, subject: str, *, message: str = "", fault_id: str = "", **fields: Any) -> None:
        self.events.append((kind, message, fault_id))

    def events_of(self, kind: str) -> list[tuple[str, str]]:
        """Message and fault id of each event of this kind."""
        return [(message, fault) for event_kind, message, fault in self.events if event_kind == kind]

    def allow_resets(self, per_day: int = 1) -> None:
        self.cluster.policy = Policy(gpu_reset=GpuResetPolicy(enabled=True, per_day=per_day))

    def view(self, index: int) -> GpuView | None:
        return next((view for view in views(self.watch.state, time.time()) if view.index == index), None)

    async def is_open(self, index: int, key: str, seconds: float = 10.0) -> str:
        """The id of the next settled finding of a GPU that was not asked for yet; it may be closed by now."""

        async def find_next() -> str:
            view = self.view(index)
            if view is None:
                return ""
            closed = (finding for finding in self.watch.state.closed if finding.pci == view.pci)
            ids = (finding.id for finding in (*view.findings, *closed) if finding.key == key and finding.settled)
            return next((finding_id for finding_id in ids if finding_id not in self._returned_ids), "")

        next_id = await until(find_next, seconds, f"{key} on GPU {index}")
        self._returned_ids.add(next_id)
        return next_id

    async def closed(self, finding: str, seconds: float = 15.0) -> None:
        async def is_closed() -> bool:
            return finding not in self.watch.state.open

        await until(is_closed, seconds, f"{finding} is closed")

    async def wait_for_samples(self, times: int = 3) -> None:
        """So many more looks at the GPUs."""
        for _ in range(times):
            before = self.watch.sample

            async def has_new_sample(before: Any = before) -> bool:
                return self.watch.sample is not before

            await until(has_new_sample, 20.0, "another look")


@contextlib.asynccontextmanager
async def watched(folder: Path, **options: Any) -> AsyncIterator[Watched]:
    """Running, and having looked once; `INFCTL_NVML_STUB` has to name the scenario of `<folder>`."""
    gpus = FakeGpus(folder)
    node = Watched(folder, gpus, **options)
    task = asyncio.create_task(node.watch.run())
    try:

        async def has_sample() -> bool:
            return node.watch.sample is not None

        await until(has_sample, 20.0, "the first look")
        yield node
    finally:
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)
        gpus.close()
