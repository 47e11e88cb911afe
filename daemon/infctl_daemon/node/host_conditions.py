"""Watches what a launch needs of this host, for the node's status. It only reports: no launch is refused for it.

Invariants: a hung mount holds one thread for each path on it, and never the event loop, the shared thread pool or the
daemon's exit. Messages name thresholds instead of readings, so the status is written only when a condition changes.
"""

import asyncio
from collections.abc import Callable
from dataclasses import asdict
from functools import partial
from pathlib import Path

from infctl.adapters.hub_cache import find_cache
from infctl.domain.engine.hub import repo_of
from infctl_daemon.node.context import NodeContext
from infctl_daemon.proc import host_checks
from infctl_daemon.proc.host_checks import HostProblem
from infctl_daemon.runtime.own_thread import start_probe

INTERVAL = 5.0  # about as long as an operator takes from a repair to the next command
HUNG_SECONDS = 10.0  # a file server that is busy with a model's load answers sooner
_NO_THREAD = HostProblem("PidLimit", "the daemon cannot start a thread", host_checks.TASKS_HINT)

Probe = Callable[[], HostProblem | None]
Probes = dict[tuple[str, str], Probe]  # by the condition's type and what is probed


def list_probes(context: NodeContext) -> Probes:
    """Return the checks of the host itself, and of what the groups that it owns need."""
    probes: Probes = {
        ("Memory", "memory"): host_checks.check_memory,
        ("OpenFiles", "open files"): host_checks.check_open_files,
        ("Processes", "processes"): host_checks.check_processes,
        ("Address", context.address): partial(host_checks.check_address, context.address),
    }
    disks = [context.state_dir, context.state_dir / "logs"]
    for spec, _ in context.cluster.specs.values():
        if repo_of(spec.model_path):
            cache = find_cache(context.hub.cache_dir)  # it may be read-only on purpose
            probes["Storage", str(cache)] = partial(host_checks.check_space, cache, host_checks.MIN_FREE_BYTES)
        else:
            probes["Model", spec.model_path] = partial(host_checks.check_model, Path(spec.model_path))
        if spec.image:
            disks.append(context.state_dir / "cache")
            probes["Engine", "PATH"] = partial(host_checks.check_runtime, context.images.runtime.find_program)
        elif spec.python:
            probes["Engine", spec.python] = partial(host_checks.check_interpreter, spec.python)
    for folder in (context.run_dir, Path("/dev/shm")):
        probes["Storage", str(folder)] = partial(host_checks.check_folder, folder, host_checks.MIN_TMPFS_BYTES)
    for folder in disks:
        probes["Storage", str(folder)] = partial(host_checks.check_folder, folder, host_checks.MIN_FREE_BYTES)
    return probes


class HostConditions:
    """`conditions` has those that do not hold, as `NodeStatus` stores them."""

    def __init__(self, list_probes: Callable[[], Probes], on_change: Callable[[], None]) -> None:
        self._list_probes = list_probes
        self._on_change = on_change
        self._running: dict[tuple[str, str], asyncio.Future[HostProblem | None]] = {}
        self.conditions: list[dict[str, str]] = []

    async def run(self) -> None:
        while True:
            await self.refresh()
            await asyncio.sleep(INTERVAL)

    async def refresh(self) -> None:
        probes = self._list_probes()
        self._running = {key: future for key, future in self._running.items() if not future.done()}
        started = {key: start_probe(probe, _NO_THREAD) for key, probe in probes.items() if key not in self._running}
        self._running |= started
        if started:
            await asyncio.wait(started.values(), timeout=HUNG_SECONDS)
        conditions: dict[HostProblem, dict[str, str]] = {}
        for kind, subject in sorted(probes):
            future = self._running[kind, subject]
            hung = HostProblem("NotResponding", f"{subject} does not respond", "check its mount and its file server")
            if problem := future.result() if future.done() else hung:
                conditions[problem] = {"type": kind, "status": "False", **asdict(problem)}
        if list(conditions.values()) != self.conditions:
            self.conditions = list(conditions.values())
            self._on_change()
