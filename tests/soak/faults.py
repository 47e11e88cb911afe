"""Injects and reverts the soak's faults: signals to its own processes, and an operator's commands.

Faults overlap freely, except that those of one daemon, one gateway or etcd take turns.
"""

from __future__ import annotations

import asyncio
import contextlib
import signal
from collections import defaultdict
from collections.abc import AsyncIterator, Sequence
from typing import TypeVar

from infctl.client.local.plan import POOL
from infctl.client.local.processes import ProcessRecord, boot_id, send, wait_gone
from infctl.view.state.rollout import Progress, rollout_progress, scale_progress
from infctl_daemon.proc.state_file import GroupState
from tests.soak.cluster import GATEWAYS, NODES, REPLICAS, WAIT_SECONDS, SoakCluster, wait_for
from tests.soak.report import Injection, Report
from tests.soak.schedule import Fault, Kind
from tests.soak.verdict import AFTERMATH_SECONDS, STORE_OUTAGES

T = TypeVar("T")

ETCD = "etcd"
ROLLOUT_SECONDS = 1800.0  # it may wait ten minutes for evidence, besides its launches
EXIT_STORE = 3
EXIT_DEADLINE = 4
EXIT_NOT_FOUND = 5
EXIT_REFUSED = 6
EXIT_STREAMS_CUT = 7


def _choose(fault: Fault, targets: Sequence[T]) -> T:
    return targets[fault.choice % len(targets)]


def _list_processes(launch: GroupState, title: str = "") -> list[ProcessRecord]:
    records = [ProcessRecord(process.title, process.pid, process.start, boot_id()) for process in launch.processes]
    return [record for record in records if title in record.name and record.alive]


def _signal_all(processes: Sequence[ProcessRecord], number: signal.Signals) -> bool:
    return sum(send(process, number) for process in processes) > 0


async def _freeze(processes: Sequence[ProcessRecord], seconds: float) -> bool:
    try:
        was_running = _signal_all(processes, signal.SIGSTOP)
        await asyncio.sleep(seconds)
    finally:
        _signal_all(processes, signal.SIGCONT)
    return was_running


class Injector:
    """The method of each fault returns whether it took effect."""

    def __init__(self, cluster: SoakCluster, report: Report, drain_seconds: float) -> None:
        self._cluster = cluster
        self._report = report
        self._drain_flags = ("--yes", "--deadline", f"{drain_seconds:g}s")
        self._locks: dict[str, asyncio.Lock] = defaultdict(asyncio.Lock)
        self._restart_lock = asyncio.Lock()

    async def inject(self, fault: Fault) -> None:
        """Return when the fault has been reverted."""
        try:
            if await self._dispatch(fault):
                self._report.faults[fault.kind] += 1
        except TimeoutError as error:
            self._report.add_problem(f"{fault.kind} did not end: {error}")

    async def _dispatch(self, fault: Fault) -> bool:
        match fault.kind:
            case Kind.KILL_RANK | Kind.FREEZE_RANK | Kind.KILL_GROUP:
                return await self._signal_engine(fault)
            case Kind.KILL_DAEMON | Kind.KILL_NODE:
                return await self._kill_service(fault, _choose(fault, NODES[1:]))
            case Kind.KILL_GATEWAY:
                return await self._kill_gateway(fault, GATEWAYS[1])
            case Kind.KILL_ETCD:
                return await self._kill_service(fault, ETCD)
            case Kind.FREEZE_DAEMON:
                return await self._freeze_service(fault, _choose(fault, NODES))
            case Kind.FREEZE_GATEWAY:
                return await self._freeze_service(fault, _choose(fault, GATEWAYS))
            case Kind.FREEZE_ETCD:
                return await self._freeze_service(fault, ETCD)
            case Kind.DRAIN_GROUP:
                # A group that has just failed may always be drained, so two drains could empty the pool.
                async with self._locks[Kind.DRAIN_GROUP]:
                    launch = await self._choose_launch(fault, POOL)
                    return await self._drain(fault, f"group/{launch.group}")
            case Kind.DRAIN_NODE:
                return await self._drain(fault, f"node/{_choose(fault, NODES)}")
            case Kind.DRAIN_GATEWAY:
                return await self._drain_gateway(fault, GATEWAYS[1])
            case Kind.ROLLOUT:
                return await self._roll_out(fault)
            case Kind.SCALE:
                return await self._scale(fault)

    @contextlib.asynccontextmanager
    async def _record(self, fault: Fault, target: str) -> AsyncIterator[None]:
        async with self._locks[target]:
            injection = Injection(fault.kind, target, self._report.now())
            self._report.injections.append(injection)
            self._report.log(f"begin {fault.kind} {target}")
            try:
                yield
            finally:
                injection.end = self._report.now()
                self._report.log(f"end   {fault.kind} {target}")

    async def _choose_launch(self, fault: Fault, pool: str) -> GroupState:
        async def list_launches() -> list[GroupState]:
            launches = [launch for node in NODES for launch in self._cluster.read_launches(node)]
            return [
                launch
                for launch in launches
                if launch.group.startswith(pool) and _list_processes(launch, "::scheduler")
            ]

        return _choose(fault, await wait_for(list_launches, "an engine runs"))

    async def _signal_engine(self, fault: Fault) -> bool:
        is_whole_group = fault.kind is Kind.KILL_GROUP
        launch = await self._choose_launch(fault, "" if is_whole_group else POOL)
        processes = _list_processes(launch, "" if is_whole_group else "::scheduler")
        if processes and not is_whole_group:
            processes = [_choose(fault, processes)]
        async with self._record(fault, launch.launch):
            if fault.kind is Kind.FREEZE_RANK:
                return await _freeze(processes, fault.seconds)
            self._note_kill(launch)
            return _signal_all(processes, signal.SIGKILL)

    def _note_kill(self, launch: GroupState) -> None:
        if launch.stage != "checked":
            self._cluster.killed_in_start.add(launch.launch)

    def _find_service(self, name: str) -> list[ProcessRecord]:
        if name == ETCD:
            members = self._cluster.local.etcd.running.values()
            return [ProcessRecord(ETCD, member.pid, member.start_ticks, boot_id()) for member in members]
        return [self._cluster.processes.read()[name]]

    async def _freeze_service(self, fault: Fault, name: str) -> bool:
        async with self._record(fault, name):
            return await _freeze(self._find_service(name), fault.seconds)

    async def _kill_and_restart(self, processes: Sequence[ProcessRecord], seconds: float) -> bool:
        """The restart also brings back what other faults have killed meanwhile."""
        async with self._restart_lock:
            was_running = _signal_all(processes, signal.SIGKILL)
            await wait_gone(processes, WAIT_SECONDS)
        await asyncio.sleep(seconds)
        async with self._restart_lock:
            await self._cluster.local.revive()
        return was_running

    async def _kill_service(self, fault: Fault, name: str) -> bool:
        async with self._record(fault, name):
            processes = self._find_service(name)
            if fault.kind is Kind.KILL_NODE:
                for launch in self._cluster.read_launches(name):
                    self._note_kill(launch)
                    processes += _list_processes(launch)
            return await self._kill_and_restart(processes, fault.seconds)

    async def _kill_gateway(self, fault: Fault, gateway: str) -> bool:
        async def is_listening() -> bool:
            return len(self._cluster.read_listeners(gateway)) > starts

        async with self._record(fault, gateway):
            starts = len(self._cluster.read_listeners(gateway))
            self._cluster.urls.pop(gateway, None)
            was_running = await self._kill_and_restart(self._find_service(gateway), fault.seconds)
            await wait_for(is_listening, f"{gateway} listens")
            await self._cluster.add_gateway(gateway)
            return was_running

    async def _run_command(self, *arguments: str, allowed: Sequence[int] = ()) -> bool:
        """Run a command, and again if it met an outage of etcd. Return whether it succeeded."""
        while True:
            start = self._report.now()
            code, output = await self._cluster.run_cli(*arguments)
            injections = self._report.find_injections(start - AFTERMATH_SECONDS)
            has_met_outage = code == EXIT_STORE and any(injection.kind in STORE_OUTAGES for injection in injections)
            if not has_met_outage and "LostRace" not in output:
                break
            await asyncio.sleep(1)
        message = f"infctl {' '.join(arguments)} exited with {code}: {output[-400:]!r}"
        drains = sum(injection.kind in (Kind.DRAIN_GROUP, Kind.DRAIN_NODE) for injection in injections)
        is_cancelled_by_other_drain = drains > 1 and "reason: Undrained" in output
        if code in allowed or is_cancelled_by_other_drain:
            self._report.log(message)
        elif code:
            self._report.add_problem(message)
        return code == 0

    async def _drain(self, fault: Fault, target: str) -> bool:
        async with self._record(fault, target):
            # The controller may be removing the same group, and other faults may leave no group to spare.
            allowed = (EXIT_NOT_FOUND, EXIT_REFUSED, EXIT_STREAMS_CUT)
            is_drained = await self._run_command("drain", target, *self._drain_flags, allowed=allowed)
            await asyncio.sleep(fault.seconds)
            # An intent expires if the group is relaunched or removed at that moment.
            if not await self._run_command("undrain", target, allowed=(EXIT_NOT_FOUND, EXIT_REFUSED)):
                await self._run_command("undrain", target, allowed=(EXIT_NOT_FOUND,))
            return is_drained

    async def _drain_gateway(self, fault: Fault, gateway: str) -> bool:
        async with self._record(fault, gateway):
            self._cluster.urls.pop(gateway, None)
            allowed = (EXIT_DEADLINE,)  # its streams may outlast the deadline
            is_drained = await self._run_command("drain", f"gateway/{gateway}", *self._drain_flags, allowed=allowed)
            await self._run_command("undrain", f"gateway/{gateway}")
            await self._cluster.add_gateway(gateway)
            return is_drained

    async def _roll_out(self, fault: Fault) -> bool:
        async def read_result() -> Progress | None:
            progress = rollout_progress(await self._cluster.read_state(), POOL)
            return progress if progress.over else None

        if self._locks[f"pool/{POOL}"].locked():  # the last round's rollout is still running
            return False
        async with self._record(fault, f"pool/{POOL}"):
            await self._run_command("rollout", "restart", f"pool/{POOL}", "--yes", "--detach")
            progress = await wait_for(read_result, "the rollout is over", ROLLOUT_SECONDS)
            if progress.failed:
                self._report.add_problem(f"the rollout of a good template is {progress.text}")
                await self._run_command("rollout", "resume", f"pool/{POOL}")
            return not progress.failed

    async def _scale(self, fault: Fault) -> bool:
        async def has_its_size() -> bool:
            return scale_progress(await self._cluster.read_state(), POOL).over

        command = ("scale", f"pool/{POOL}", "--yes", "--detach", "--replicas")
        async with self._record(fault, "replicas"):
            await self._run_command(*command, str(REPLICAS + _choose(fault, (-1, 1))))
            await wait_for(has_its_size, "the pool is scaled", ROLLOUT_SECONDS)
            await asyncio.sleep(fault.seconds)
            return await self._run_command(*command, str(REPLICAS))
