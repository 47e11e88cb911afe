"""Resets GPUs that need it, one at a time, if the cluster policy allows it and all preconditions hold.

Invariants: during a reset nothing starts on the GPU and NVML is paused, because an open GPU cannot be reset; a failed
or ineffective reset is left to the operator; each attempt is recorded on disk before it is made.
"""

import asyncio
import time
from collections.abc import Callable
from pathlib import Path

import msgspec

from infctl.domain.gpu.events import GpuReset
from infctl.domain.gpu.reset_check import ResetConditions, refuse, wanted
from infctl.domain.gpu.sample import GpuSample
from infctl.domain.gpu.status import GpuView
from infctl_daemon.gpu import reset
from infctl_daemon.gpu.pci import nvswitches
from infctl_daemon.node.context import NodeContext
from infctl_daemon.node.gpu.assignments import GpuAssignment
from infctl_daemon.node.gpu.sources import GpuSources
from infctl_daemon.proc.state_file import write_durably
from infctl_daemon.runtime.tasks import cancel_and_wait

DAY_SECONDS = 86400.0
SHUTDOWN_WAIT_SECONDS = 15.0  # seconds: below systemd's stop timeout
SETTLE_SECONDS = 2.0  # seconds for a stopped process to leave the driver's list


class _ResetHistory(msgspec.Struct, frozen=True):
    """Reset times (Unix seconds) by PCI address, and the findings whose reset failed."""

    at: dict[str, list[float]] = msgspec.field(default_factory=dict)
    failed: list[str] = msgspec.field(default_factory=list)


class GpuResetter:
    """`notify` receives completed resets; `on_progress(kind, pci, message, finding)` emits an event."""

    def __init__(
        self,
        context: NodeContext,
        sources: GpuSources,
        uses: Callable[[], tuple[GpuAssignment, ...]],
        notify: Callable[[GpuReset], None],
        on_progress: Callable[[str, str, str, str], None],
    ) -> None:
        self._context = context
        self._sources = sources
        self._uses = uses
        self._notify = notify
        self._on_progress = on_progress
        self._file = context.state_dir / "gpu" / "resets.json"
        self._history = _read_history(self._file)
        self._task: asyncio.Task[None] | None = None
        self._logged_obstacles: dict[str, str] = {}
        self._is_virtual = reset.is_virtual()

    def start_if_needed(self, views: tuple[GpuView, ...]) -> None:
        """Start a reset if one is needed and allowed."""
        if not self._context.cluster.policy.gpu_reset.enabled or (self._task is not None and not self._task.done()):
            return
        for view in views:
            finding = wanted(view)
            if not finding or finding in self._history.failed:
                continue
            obstacle = self._find_obstacle(view)
            if not obstacle:
                self._task = asyncio.get_running_loop().create_task(self._reset(view, finding), name="gpu reset")
                return
            self._log_postponed(view.pci, obstacle)

    def _log_postponed(self, pci: str, obstacle: str) -> None:
        """Log why a reset is postponed, once per reason."""
        if self._logged_obstacles.get(pci) != obstacle:
            self._logged_obstacles[pci] = obstacle
            self._context.log.info("GPU reset postponed", gpu=pci, why=obstacle)

    def _latest_sample(self, pci: str) -> GpuSample | None:
        """Return the GPU's latest sample."""
        sample = self._sources.last
        return next((gpu for gpu in sample.gpus if gpu.pci == pci), None) if sample is not None else None

    def _find_obstacle(self, view: GpuView) -> str:
        policy = self._context.cluster.policy.gpu_reset
        uses = self._uses()
        now = time.time()
        return refuse(
            self._latest_sample(view.pci) if self._sources.age < SETTLE_SECONDS + self._sources.period else None,
            ResetConditions(
                enabled=policy.enabled,
                per_day=policy.per_day,
                done=sum(now - at < DAY_SECONDS for at in self._history.at.get(view.pci, [])),
                used=sorted({use.group for use in uses if use.pci == view.pci}),
                idle=not uses,
                virtual=self._is_virtual,
                switches=bool(nvswitches()),
                tool=bool(reset.tool()),
            ),
        )

    async def _reset(self, view: GpuView, finding: str) -> None:
        name = view.uuid or view.pci
        now = time.time()
        sample = self._latest_sample(view.pci)
        persistent = sample is not None and sample.persistence is True
        times = [*(at for at in self._history.at.get(view.pci, []) if now - at < DAY_SECONDS), now]
        try:
            await self._save(_ResetHistory({**self._history.at, view.pci: times}, self._history.failed))
        except OSError as error:
            self._log_postponed(view.pci, f"cannot record the attempt: {error}")
            return
        self._logged_obstacles.pop(view.pci, None)
        self._on_progress("gpu.reset", view.pci, f"resetting {name}, as the policy allows", finding)
        try:
            await self._sources.pause(reset.LONGEST)
            failure = await reset.reset(name, persistent=persistent)
        finally:
            self._sources.resume()
        if failure:
            self._on_progress("gpu.reset-failed", view.pci, f"{failure}: reboot the node", finding)
            self._context.log.error("a GPU could not be reset", gpu=name, why=failure)
            await self._record_failure(finding)
            return
        self._notify(GpuReset(view.pci, "by this daemon, as the policy allows"))

    async def _record_failure(self, finding: str) -> None:
        """Record the failure, so that the reset is never retried."""
        self._history = _ResetHistory(self._history.at, [*self._history.failed[-63:], finding])
        try:
            await self._save(self._history)
        except OSError as error:
            self._context.log.error("cannot record a failed GPU reset", why=str(error))

    async def _save(self, history: _ResetHistory) -> None:
        await asyncio.to_thread(write_durably, self._file, msgspec.json.encode(history))
        self._history = history

    async def close(self) -> None:
        """Give a running reset time to finish; interrupting it leaves the GPU in an undefined state."""
        if self._task is not None and not self._task.done():
            await asyncio.wait([self._task], timeout=SHUTDOWN_WAIT_SECONDS)
            await cancel_and_wait(self._task)


def _read_history(file: Path) -> _ResetHistory:
    try:
        return msgspec.json.decode(file.read_bytes(), type=_ResetHistory)
    except OSError, msgspec.MsgspecError:
        return _ResetHistory()
