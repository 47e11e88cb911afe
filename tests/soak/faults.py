"""Injects and reverts the soak's faults: signals to its own processes, harmful requests and an operator's commands.

Faults overlap freely, except that those of one daemon, one gateway, one store or a whole pool take turns.
"""

import asyncio
import signal
from collections.abc import Sequence
from dataclasses import replace

from infctl.adapters.etcd_server import start_ticks
from infctl.client.local.plan import POOL, Engine
from infctl.client.local.processes import ProcessRecord, boot_id, send, wait_gone
from infctl_daemon.proc.state_file import GroupState
from tests.soak.client import ClientContext
from tests.soak.cluster import wait_for
from tests.soak.harmful_requests import send_overload, send_poison
from tests.soak.operations import Operator
from tests.soak.schedule import Fault, Kind
from tests.soak.settings import GATEWAYS, NODES, PLAIN_POOL, WAIT_SECONDS
from tests.soak.timeline import Injection

ETCD = "etcd"
VALKEY = "valkey"
LATE_MODEL_SECONDS = 25.0  # beyond the few tries that a missing model gets
MOMENT_POLL_SECONDS = 0.25  # to catch a warm-up or a drain, which last about a second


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

    def __init__(self, clients: ClientContext, drain_seconds: float) -> None:
        self._clients = clients
        self._cluster = clients.cluster
        self._report = clients.report
        self._operator = Operator(clients.cluster, clients.report, drain_seconds)
        self._running: list[Kind] = []
        self._restart_lock = asyncio.Lock()

    async def inject(self, fault: Fault) -> None:
        """Return when the fault has been reverted."""
        if self._would_pile_up(fault):
            self._report.log(f"skipped {fault.kind}, because that of the last round has not ended")
            return
        self._running.append(fault.kind)
        try:
            if await self._dispatch(fault):
                self._report.faults[fault.kind] += 1
        except TimeoutError as error:
            self._report.add_problem(f"{fault.kind} did not end: {error}")
        finally:
            self._running.remove(fault.kind)

    def _would_pile_up(self, fault: Fault) -> bool:
        """These can wait for longer than a round: for a rollout's evidence, or for the retry of a failed group."""
        return fault.kind in self._running and fault.kind in (Kind.ROLLOUT, Kind.POISON, Kind.OVERLOAD, Kind.LATE_MODEL)

    async def _dispatch(self, fault: Fault) -> bool:
        match fault.kind:
            case Kind.KILL_RANK | Kind.FREEZE_RANK | Kind.KILL_GROUP:
                return await self._signal_engine(fault)
            case Kind.KILL_POOL:
                return await self._kill_pool(fault)
            case Kind.KILL_IN_WARMUP:
                return await self._kill_in_warmup(fault)
            case Kind.LATE_MODEL:
                return await self._hide_model(fault)
            case Kind.KILL_DAEMON | Kind.KILL_NODE:
                return await self._kill_node(fault, fault.choose(NODES[1:]))
            case Kind.KILL_NODES:
                return all(await asyncio.gather(*(self._kill_node(fault, node) for node in NODES[1:])))
            case Kind.KILL_GATEWAY:
                return await self._kill_gateway(fault, GATEWAYS[1])
            case Kind.KILL_GATEWAY_WORKER:
                return await self._kill_gateway_worker(fault, GATEWAYS[1])
            case Kind.KILL_ETCD:
                async with self._report.record(fault.kind, ETCD):
                    return await self._kill_and_restart(ETCD, fault.seconds)
            case Kind.KILL_VALKEY | Kind.KILL_SHARD:
                return await self._kill_valkey(fault)
            case Kind.FREEZE_DAEMON:
                return await self._freeze_service(fault, fault.choose(NODES))
            case Kind.FREEZE_GATEWAY:
                return await self._freeze_service(fault, fault.choose(GATEWAYS))
            case Kind.FREEZE_ETCD:
                return await self._freeze_service(fault, ETCD)
            case Kind.FREEZE_VALKEY:
                return await self._freeze_service(fault, VALKEY)
            case Kind.POISON:
                is_simulated = self._cluster.settings.engine is Engine.SIM
                return await send_poison(
                    self._clients, fault.choose((POOL, PLAIN_POOL)) if is_simulated else PLAIN_POOL
                )
            case Kind.OVERLOAD:
                return await send_overload(self._clients)
            case Kind.DRAIN_GROUP | Kind.KILL_IN_DRAIN:
                # A group that has just failed may always be drained, so two drains could empty the pool.
                async with self._report.locks[Kind.DRAIN_GROUP]:
                    if fault.kind is Kind.KILL_IN_DRAIN:
                        return await self._kill_in_drain(fault)
                    launch = await self._choose_launch(fault, POOL)
                    return await self._operator.drain(fault, f"group/{launch.group}")
            case Kind.DRAIN_NODE:
                return await self._operator.drain(fault, f"node/{fault.choose(NODES)}")
            case Kind.DRAIN_GATEWAY:
                return await self._operator.drain_gateway(fault, GATEWAYS[1])
            case Kind.ROLLOUT:
                return await self._operator.roll_out(fault)
            case Kind.SCALE:
                return await self._operator.scale(fault)
            case Kind.SLOW_DOWNLOAD:
                return await self._operator.deploy_slowly(fault)
            case Kind.FULL_DISK:
                return await self._operator.fetch_too_much(fault)

    async def _choose_launch(self, fault: Fault, pool: str) -> GroupState:
        async def list_launches() -> list[GroupState]:
            return [launch for launch in self._cluster.list_launches(pool) if _list_processes(launch, "::scheduler")]

        return fault.choose(await wait_for(list_launches, "an engine runs"))

    async def _signal_engine(self, fault: Fault) -> bool:
        launch = await self._choose_launch(fault, "" if fault.kind is Kind.KILL_GROUP else POOL)
        async with self._report.record(fault.kind, launch.launch) as injection:
            if fault.kind is Kind.KILL_GROUP:
                return self._kill_launches(injection, [launch])
            if not (ranks := _list_processes(launch, "::scheduler")):
                return False
            self._note_hit(injection, launch)
            if fault.kind is Kind.FREEZE_RANK:
                return await _freeze([fault.choose(ranks)], fault.seconds)
            return send(fault.choose(ranks), signal.SIGKILL)

    def _note_hit(self, injection: Injection, launch: GroupState) -> None:
        injection.launches.add(launch.launch)
        if launch.stage != "checked":
            self._cluster.killed_in_start.add(launch.launch)

    def _kill_launches(self, injection: Injection, launches: Sequence[GroupState]) -> bool:
        for launch in launches:
            self._note_hit(injection, launch)
        return _signal_all([process for launch in launches for process in _list_processes(launch)], signal.SIGKILL)

    async def _kill_pool(self, fault: Fault) -> bool:
        async with self._report.record(fault.kind, POOL) as injection:
            return self._kill_launches(injection, self._cluster.list_launches(POOL))

    async def _kill_in_warmup(self, fault: Fault) -> bool:
        async def list_warming() -> list[GroupState]:
            starting = [launch for launch in self._cluster.list_launches(POOL) if launch.stage == "started"]
            compiling = self._cluster.search_engine_logs(POOL, "first use of") if starting else set()
            return [launch for launch in starting if launch.launch in compiling]

        try:
            launch, *_ = await wait_for(list_warming, "a launch warms up", fault.seconds, MOMENT_POLL_SECONDS)
        except TimeoutError:
            await self._signal_engine(replace(fault, kind=Kind.KILL_RANK))
            launch, *_ = await wait_for(list_warming, "a launch warms up", WAIT_SECONDS, MOMENT_POLL_SECONDS)
        async with self._report.record(fault.kind, launch.launch) as injection:
            return self._kill_launches(injection, [launch])

    async def _hide_model(self, fault: Fault) -> bool:
        """As after a power loss, the pool's engines are gone, and its model is mounted late."""
        folder = self._cluster.folder / PLAIN_POOL
        async with self._report.record(fault.kind, PLAIN_POOL) as injection:
            hidden = folder.rename(folder.with_suffix(".hidden"))
            self._kill_launches(injection, self._cluster.list_launches(PLAIN_POOL))
            await asyncio.sleep(LATE_MODEL_SECONDS)
            hidden.rename(folder)
            return True

    def _find_service(self, name: str) -> list[ProcessRecord]:
        cluster = self._cluster
        if name == ETCD:
            members = cluster.local.etcd.running.values()
            return [ProcessRecord(ETCD, member.pid, member.start_ticks, boot_id()) for member in members]
        if name == VALKEY:
            pids = [server.process.pid for server in cluster.valkey.servers]
            return [ProcessRecord(VALKEY, pid, start_ticks(pid) or 0, boot_id()) for pid in pids]
        return [cluster.processes.read()[name], *cluster.list_workers(name)]

    async def _freeze_service(self, fault: Fault, name: str) -> bool:
        async with self._report.record(fault.kind, name):
            return await _freeze(self._find_service(name), fault.seconds)

    async def _kill_and_restart(self, name: str, seconds: float) -> bool:
        """A daemon or gateway needs etcd's address, so its restart also brings back a killed etcd."""
        local = self._cluster.local
        members = {NODES[1]: local.nodes, NODES[2]: local.nodes, GATEWAYS[1]: local.gateways}.get(name, {})
        processes = self._find_service(name)
        members.pop(name, None)  # or the end of another fault would start it
        try:
            was_running = _signal_all(processes, signal.SIGKILL)
            await wait_gone(processes, WAIT_SECONDS)
            await asyncio.sleep(seconds)
        finally:
            members[name] = name
        async with self._restart_lock:
            await local.revive()
        return was_running

    async def _kill_node(self, fault: Fault, node: str, group: str = "") -> bool:
        """Kill a daemon, and with it the engines of one group or of all."""
        async with self._report.record(fault.kind, node) as injection:
            if fault.kind is not Kind.KILL_DAEMON:
                _signal_all(self._find_service(node), signal.SIGSTOP)  # it must not see its engines die
                launches = [launch for launch in self._cluster.read_launches(node) if group in ("", launch.group)]
                self._kill_launches(injection, launches)
            return await self._kill_and_restart(node, fault.seconds)

    async def _kill_in_drain(self, fault: Fault) -> bool:
        """Kill a daemon that holds a disruption permit. The engine ends before the daemon is back."""

        async def list_groups() -> list[tuple[str, str]]:
            endpoints = (await self._cluster.read_state()).endpoints.values()
            return [
                (e.node, e.group) for e in endpoints if e.pool == POOL and e.state == "ready" and e.node != NODES[0]
            ]

        async def has_begun() -> bool:
            return drain.done() or group in await self._cluster.list_permits()

        try:
            node, group = fault.choose(await wait_for(list_groups, "a group serves there", LATE_MODEL_SECONDS))
        except TimeoutError:
            return False
        async with asyncio.TaskGroup() as tasks:
            drain = tasks.create_task(
                self._operator.drain(replace(fault, kind=Kind.DRAIN_GROUP, seconds=0), f"group/{group}")
            )
            await wait_for(has_begun, f"group/{group} drains", WAIT_SECONDS, MOMENT_POLL_SECONDS)
            return not drain.done() and await self._kill_node(fault, node, group)

    async def _kill_gateway(self, fault: Fault, gateway: str) -> bool:
        async with self._report.record(fault.kind, gateway):
            starts = len(self._cluster.read_listeners(gateway))
            self._cluster.urls.pop(gateway, None)
            was_running = await self._kill_and_restart(gateway, fault.seconds)
            await self._cluster.add_gateway(gateway, starts)
            return was_running

    async def _kill_gateway_worker(self, fault: Fault, gateway: str) -> bool:
        async with self._report.record(fault.kind, gateway):
            worker = fault.choose(self._cluster.list_workers(gateway))
            return send(worker, signal.SIGKILL) and await wait_gone([worker], WAIT_SECONDS)

    async def _kill_valkey(self, fault: Fault) -> bool:
        """Restart all servers empty, or one shard that has no replica."""
        valkey = self._cluster.valkey
        servers = valkey.servers if fault.kind is Kind.KILL_VALKEY else [fault.choose(valkey.servers[2:])]

        async def is_serving() -> bool:
            states = (server.client.execute_command("CLUSTER", "INFO") for server in valkey.servers)
            return len(valkey.servers) == 1 or all(b"cluster_state:ok" in state for state in states)

        async with self._report.record(fault.kind, VALKEY):
            for server in servers:
                server.kill()
                (server.folder / "dump.rdb").unlink(missing_ok=True)  # left by replication
            await asyncio.sleep(fault.seconds)
            await asyncio.gather(*(server.start() for server in servers))
            return await wait_for(is_serving, "Valkey serves")
