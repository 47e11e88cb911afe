"""Schedules GPU canaries before a launch: once per boot and after each incident.

Invariants: a check never runs beside a worker; each GPU has one check at a time; a check that cannot run is reported,
lets the group start, and is repeated when the group's interpreter or environment changes.
"""

import asyncio
from collections.abc import Callable, Iterable
from functools import partial

from infctl.domain.engine.mounts import Mount
from infctl.domain.errors import StartFailed
from infctl.domain.gpu.events import CanaryEnded
from infctl.domain.gpu.sample import CheckResult
from infctl.store.records.cluster import GroupSpec
from infctl_daemon.engine.argv import group_env, python_of
from infctl_daemon.gpu import canary
from infctl_daemon.node.context import NodeContext
from infctl_daemon.runtime.tasks import cancel_and_wait

CANARY_SECONDS = 60.0  # for level 2; level 3 gets twice as long


class GpuCanaries:
    """`notify` receives each result. `passed` maps a PCI address to the level it passed in this boot."""

    def __init__(
        self, notify: Callable[[CanaryEnded], None], context: NodeContext, passed: dict[str, int], seconds: float
    ) -> None:
        self._notify = notify
        self._context = context
        self._seconds = seconds
        self.passed = passed
        self._running: dict[str, asyncio.Task[None]] = {}  # by PCI address
        self._untried: dict[str, dict[str, object]] = {}  # by PCI address and group: the set-up that could not run it

    def due_level(self, spec: GroupSpec, pcis: tuple[str, ...], due_levels: dict[str, int]) -> int:
        """Return the level these GPUs must pass before a launch of this group, or 0."""
        if not (spec.python or spec.image) or not pcis:
            return 0
        level = max(2 if len(pcis) == 1 else 3, *(due_levels.get(pci, 0) for pci in pcis))
        checkable = [pci for pci in pcis if self._untried.get(pci, {}).get(spec.name) != _setup_of(spec, pcis)]
        is_due = any(due_levels.values()) or any(self.passed.get(pci, 0) < level for pci in checkable)
        return level if is_due else 0

    def is_checking(self, pcis: Iterable[str]) -> bool:
        """Whether one of these GPUs is being checked."""
        return any(pci in self._running for pci in pcis)

    def begin(self, spec: GroupSpec, gpus: dict[str, str], level: int, *, incident: bool) -> None:
        """Start a check unless one runs. `gpus`: names by PCI address, in rank order. `incident`: a fault led to it."""
        if not self.is_checking(gpus):
            work = self._run(spec, gpus, level, incident)
            task = asyncio.get_running_loop().create_task(work, name=f"canary {spec.name}")
            self._running.update(dict.fromkeys(gpus, task))

    async def _run(self, spec: GroupSpec, gpus: dict[str, str], level: int, incident: bool) -> None:
        names = tuple(gpus.values())
        pcis = tuple(gpus)
        try:
            env = group_env(spec)
            user = self._context.containers.user
            python = python_of(spec)
            scripts = Mount(str(canary.CHECKS), str(canary.CHECKS))
            run = partial(self._context.images.run, spec, [scripts]) if spec.image else None
            result = await canary.run_level2(python, names, self._seconds, env=env, user=user, run_in_image=run)
            partitioned = any(name.startswith("MIG-") for name in names)
            if level >= 3 and len(names) > 1 and not partitioned and result.answer is CheckResult.OK:
                result = await canary.run_level3(python, names, 2 * self._seconds, env=env, user=user, run_in_image=run)
            if result.answer is CheckResult.OK:
                self.passed.update(dict.fromkeys(pcis, level))
                self._notify(CanaryEnded(level, pcis))
            elif result.answer is CheckResult.BAD and (incident or not result.ambiguous):
                bad = tuple(pci for pci, name in gpus.items() if name in result.bad) or pcis
                self._notify(CanaryEnded(result.level, bad, result.why or "no reason given"))
            else:
                self._skip(spec, pcis, level, f"level {result.level}: {result.why}")
        except StartFailed as error:
            self._skip(spec, pcis, level, error.message)
        except Exception as error:  # a bug in the daemon is no evidence against the GPU
            self._context.log.exception("the GPU canary failed to run", group=spec.name)
            self._skip(spec, pcis, level, repr(error))
        finally:
            for pci in pcis:
                self._running.pop(pci, None)

    def _skip(self, spec: GroupSpec, pcis: tuple[str, ...], level: int, why: str) -> None:
        for pci in pcis:
            self._untried.setdefault(pci, {})[spec.name] = _setup_of(spec, pcis)
        message = f"the GPUs are not tested; check the group's python and env: {why}"
        self._context.log.warning(message, group=spec.name, interpreter=spec.python)
        self._context.events.emit("gpu.canary-skipped", f"group/{spec.name}", message=message[:1024])
        self._notify(CanaryEnded(level, pcis, tried=False))

    def forget(self, pci: str) -> None:
        """Require the GPU to pass again."""
        self.passed.pop(pci, None)
        self._untried.pop(pci, None)

    async def close(self) -> None:
        await cancel_and_wait(*set(self._running.values()))


def _setup_of(spec: GroupSpec, pcis: tuple[str, ...]) -> object:
    return spec.python, spec.image, spec.env, pcis
