"""Saves an incident bundle for each new finding: kernel log lines, two GPU samples and recent engine output.

Bundles are written one at a time in a thread, and nothing waits for them. Overflow is logged and dropped.
"""

import asyncio
from collections.abc import Callable, Mapping
from dataclasses import replace

from infctl.domain.errors import InfctlError
from infctl.domain.gpu.findings.model import Finding
from infctl.domain.gpu.types import FaultClass
from infctl.store.records.gpus import GpuRecord
from infctl.store.stamp import now_text
from infctl_daemon.gpu import incident
from infctl_daemon.gpu.bundle_files import Incident, ProcessSnapshot
from infctl_daemon.node.context import NodeContext
from infctl_daemon.node.gpu.assignments import GpuAssignment
from infctl_daemon.node.gpu.sources import GpuSources
from infctl_daemon.node.groups.group_loop import GroupLoop
from infctl_daemon.node.groups.member_loop import MemberLoop
from infctl_daemon.proc import procfs
from infctl_daemon.proc.exit_records import log_path
from infctl_daemon.runtime.tasks import TaskSet, cancel_and_wait

SECOND_SAMPLE_DELAY = 3.0  # seconds until the second sample
MAX_PENDING_INCIDENTS = 64


class IncidentRecorder:
    """`uses` and `records` are set once the GPU watch exists."""

    def __init__(
        self,
        context: NodeContext,
        sources: GpuSources,
        loops: Mapping[str, GroupLoop],
        members: Mapping[str, MemberLoop],
    ) -> None:
        self._context = context
        self._sources = sources
        self._loops = loops
        self._members = members
        self._write_lock = asyncio.Lock()
        self._tasks = TaskSet()
        self.uses: Callable[[], tuple[GpuAssignment, ...]] = tuple
        self.records: Callable[[], list[GpuRecord]] = list

    def on_finding_opened(self, finding: Finding) -> None:
        """Save a bundle for a finding that is more than informational."""
        if finding.fault_class.weight <= FaultClass.INFO.weight:
            return
        if len(self._tasks) >= MAX_PENDING_INCIDENTS:
            self._context.log.warning("too many incidents at once; dropping one", fault_id=finding.id)
            return
        self._tasks.start(self._save(self._capture(finding)), f"incident {finding.id}")

    def _capture(self, finding: Finding) -> Incident:
        """Capture the current state, before any process is killed for the finding."""
        uses = [use for use in self.uses() if not finding.pci or use.pci == finding.pci]
        groups = sorted({use.group for use in uses})
        launches = sorted({use.launch for use in uses})
        processes = []
        secrets: list[str] = []
        for group in groups:
            loop = self._loops.get(group)
            member = self._members.get(group)
            launch = (loop.executor.launch if loop else None) or (member.executor.launch if member else None)
            if launch is None:
                continue
            secrets.extend((launch.api_key, launch.admin_key))
            for process in launch.tree.living if launch.tree else []:
                stat = procfs.stat(process.ident.pid)
                processes.append(ProcessSnapshot(process.ident.pid, stat.state if stat else "?", process.title))
        return Incident(
            finding=finding,
            node=self._context.node,
            saved_at=now_text(),
            gpu=next((gpu for gpu in self.records() if gpu.pci == finding.pci), None),
            driver=self._sources.last.driver if self._sources.last else "",
            launches=tuple(launches),
            kernel_lines=tuple(self._sources.lines),
            before=self._sources.last,
            logs={use.group: log_path(self._context.state_dir, use.launch) for use in uses},
            processes=processes,
            secrets=tuple(filter(None, secrets)),
        )

    async def _save(self, captured: Incident) -> None:
        """Write the bundle now, and again with a second sample."""
        await self._write(captured)
        await asyncio.sleep(SECOND_SAMPLE_DELAY)
        lines = tuple(self._sources.lines)
        await self._write(replace(captured, after=self._sources.last, kernel_lines=lines, saved_at=now_text()))

    async def _write(self, captured: Incident) -> None:
        async with self._write_lock:
            try:
                await asyncio.to_thread(incident.save, self._context.state_dir, captured)
            except (OSError, InfctlError) as error:
                self._context.log.error("an incident could not be saved", fault_id=captured.finding.id, why=str(error))

    async def close(self) -> None:
        """Cancel pending writes; the first version of each bundle is normally on disk by now."""
        await cancel_and_wait(*self._tasks)
