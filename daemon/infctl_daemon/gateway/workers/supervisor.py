"""The main process of a gateway with several workers: it has the ports, and keeps the workers running.

To `main` and to a successor it looks like a `Gateway`. It passes each new connection to the worker that has the fewest,
and reads none of their bytes. Invariant: a worker gets connections only once it can serve as well as the others.
"""

import asyncio
import contextlib
import dataclasses
import os
import socket
from collections.abc import Callable, Coroutine, Sequence
from typing import Any

import structlog

from infctl.adapters.listening import BACKLOG, bind
from infctl.domain.errors import Conflict, InfctlError
from infctl.domain.model import Limits
from infctl.domain.routing.queues.admission import AdmissionLimits
from infctl_daemon.gateway.admin.history_routes import HistoryRoutes
from infctl_daemon.gateway.admin.private_ids import keep_ids_private
from infctl_daemon.gateway.auth.shared_usage import UsageFile
from infctl_daemon.gateway.cli import GatewaySettings
from infctl_daemon.gateway.components import ADMIN_CONNECTIONS
from infctl_daemon.gateway.context import reload_limits, replaced_name
from infctl_daemon.gateway.handover import Address, Offer, Predecessor, Released, open_ports, wait_readable
from infctl_daemon.gateway.listening import log_listening
from infctl_daemon.gateway.server.listener import Listener, announce_url
from infctl_daemon.gateway.shutdown import HAND_OVER_SECONDS
from infctl_daemon.gateway.workers import messages
from infctl_daemon.gateway.workers.admin import MergedAdmin
from infctl_daemon.gateway.workers.messages import Stage
from infctl_daemon.gateway.workers.process import WorkerProcess
from infctl_daemon.runtime import log as logging
from infctl_daemon.runtime.connection_limiter import ConnectionLimiter
from infctl_daemon.runtime.read_access import ReadAccess
from infctl_daemon.runtime.tasks import cancel_and_wait

RESTART_SECONDS = 1.0  # between two starts of a worker, at least
RELEASE_SECONDS = 5.0
EXIT_SECONDS = HAND_OVER_SECONDS + 5.0  # beyond the grace period
RETRY_SECONDS = 0.02
log = structlog.get_logger()


class Supervisor:
    """Raises ConfigError."""

    def __init__(self, settings: GatewaySettings) -> None:
        self.settings = settings
        self.has_table = asyncio.Event()
        self._numbers = range(1, settings.workers + 1)
        self._workers: dict[int, WorkerProcess] = {}
        self._usage = UsageFile.create()
        self._changed = asyncio.Event()
        self._may_start = asyncio.Event()
        self._routable: int | None = None  # the groups that a new worker waits for
        self._is_listening = False
        self._has_started = False
        self._is_ending = False
        self._drained = False
        self._url = ""
        self._admin_url = ""
        self._sockets: dict[str, list[socket.socket]] = {}  # by flag
        self._acceptors: list[asyncio.Task[None]] = []
        self._addresses = {
            "--admin": Address(*settings.admin),
            "--listen": Address(*settings.listen, settings.share_port),
        }
        if settings.peer[1]:
            self._addresses |= {
                _peer_flag(number): Address(*self._settings_of(number).peer) for number in self._numbers
            }
        access = settings.access
        logger = logging.get("gateway", gateway=settings.name)
        readers = ReadAccess(access.admin_token_file, access.admin_tls, logger, "the admin port")
        tls = readers.tls
        limiter = ConnectionLimiter(ADMIN_CONNECTIONS, access.bounds.head, tls, owner_only=access.owner_only)
        self._admin = MergedAdmin(settings.name, self._workers, readers, limiter)
        admin_app = self._admin.app()
        HistoryRoutes(settings.history).add_to(admin_app.router)
        if not access.knows_operators:
            admin_app.middlewares.append(keep_ids_private)
        self._admin_port = Listener(admin_app, limiter, tls, access.bounds.idle)

    def _settings_of(self, number: int) -> GatewaySettings:
        host, port = self.settings.peer
        peer = (host, port + number - 1 if port else 0)
        return dataclasses.replace(self.settings, worker=number, peer=peer, usage_descriptor=self._usage.descriptor)

    def tasks(self) -> list[Coroutine[Any, Any, None]]:
        return [self._keep_running(number) for number in self._numbers]

    async def _keep_running(self, number: int) -> None:
        """Raises InfctlError if the worker fails while the gateway starts."""
        await self._may_start.wait()
        now = asyncio.get_running_loop().time
        while not self._is_ending:
            next_start = now() + RESTART_SECONDS
            error = await self._run_worker(number)
            if self._is_ending:
                return
            if not self._has_started:
                raise error
            log.error("gateway.worker_lost", worker=number, why=error.message, hint="a new process replaces it")
            self._admin.restarts += 1
            self._routable = self._count_routable()
            await asyncio.sleep(next_start - now())

    async def _run_worker(self, number: int) -> InfctlError:
        """Run one process, and return why it has ended."""
        try:
            worker = WorkerProcess(messages.Start(self._settings_of(number), self._routable))
        except OSError as error:
            return InfctlError(f"cannot start a worker: {error}", reason="WorkerFailed", hint="check the host's limits")
        self._workers[number] = worker
        self._on_workers_changed()
        try:
            async for message in worker.follow():
                if isinstance(message, messages.SetDrained):
                    self._set_drained(message.drained, sender=worker)
                if worker.report.has_table:
                    self.has_table.set()
                serving = [other.report for other in self._workers.values() if other.report.stage is Stage.OPEN]
                worker.compare_connections(min((report.connections for report in serving), default=0))
                self._open_worker(number)
                self._changed.set()
        finally:
            await worker.close()
            del self._workers[number]
            self._on_workers_changed()
        reason = f"{worker.name} exited with status {worker.process.returncode}"
        return worker.error or InfctlError(reason, reason="WorkerFailed", hint="see the log above")

    def _on_workers_changed(self) -> None:
        self._usage.set_live([worker.process.pid for worker in self._workers.values()])
        self._changed.set()

    def _open_worker(self, number: int) -> None:
        worker = self._workers[number]
        if self._is_listening and not self._is_ending and worker.report.stage is Stage.WARM and not worker.was_opened:
            peer_descriptors = [sock.fileno() for sock in self._sockets.get(_peer_flag(number), ())]
            worker.open(messages.Open(self._url, self._admin_url, self._drained), peer_descriptors)

    def _count_routable(self) -> int:
        return max((worker.report.routable for worker in self._workers.values()), default=0)

    async def _wait_until(self, is_done: Callable[[], bool]) -> None:
        """Wait for a condition on the workers. Workers that hang are killed, which bounds the wait."""
        while not is_done():
            self._changed.clear()
            await self._changed.wait()

    def _count_at(self, stage: Stage) -> int:
        return sum(worker.report.stage >= stage for worker in self._workers.values())

    async def warm_up(self, routable: int | None) -> None:
        """Start the workers, and wait until each routes to `routable` groups."""
        self._routable = routable
        self._may_start.set()
        await self._wait_until(lambda: self._count_at(Stage.WARM) == self.settings.workers)

    async def open(self, predecessor: Predecessor | None = None, kept_sockets: Sequence[socket.socket] = ()) -> None:
        """As `Gateway.open`."""
        await self.warm_up(self._routable)
        if not self.settings.peer[1]:  # the workers bind it, but too late for the predecessor to keep serving
            for sock in bind(self.settings.peer, "--peer"):
                sock.close()
        await open_ports(
            self._addresses, predecessor, self.settings.name, self._listen, self._set_drained, kept_sockets
        )
        self._is_listening = True
        for number in self._workers:
            self._open_worker(number)
        await self._wait_until(lambda: self._count_at(Stage.OPEN) == self.settings.workers)
        self._has_started = True
        self._acceptors = [asyncio.create_task(self._accept(sock)) for sock in self._sockets["--listen"]]
        log_listening(self.settings, self._url, self._admin_url)

    async def _listen(self, flag: str, address: Address, inherited: Sequence[socket.socket]) -> None:
        at = (address.host, address.port)
        if flag == "--admin":
            self._admin_url = await self._admin_port.open(at, flag, inherited=inherited)
            return
        sockets = self._sockets[flag] = list(inherited) or bind(at, flag, share=address.share)
        if flag == "--listen":
            self._url = announce_url(sockets[0], flag, has_tls=self.settings.access.tls is not None)

    async def _accept(self, server: socket.socket) -> None:
        """While no worker can take a connection, the next ones wait in the kernel's backlog."""
        server.listen(BACKLOG)  # `infctl serve` shuts a kept port down if we are late
        server.setblocking(False)
        while True:
            await wait_readable(server)
            try:
                connection, _ = server.accept()
            except OSError:
                await asyncio.sleep(RETRY_SECONDS)
                continue
            with connection:
                while not self._pass_on(connection):  # noqa: ASYNC110
                    await asyncio.sleep(RETRY_SECONDS)

    def _pass_on(self, connection: socket.socket) -> bool:
        workers = sorted(self._workers.values(), key=lambda worker: worker.load)
        return any(worker.pass_connection(connection) for worker in workers)

    def _set_drained(self, drained: bool, sender: WorkerProcess | None = None) -> None:
        self._drained = drained
        for worker in self._workers.values():
            if worker is not sender:
                worker.send(messages.SetDrained(drained))

    def set_limits(self, limits: Limits) -> None:
        """Raises ConfigError."""
        self._configure(dataclasses.replace(self.settings, limits=reload_limits(self.settings.limits, limits)))

    def set_bounds(self, bounds: AdmissionLimits) -> None:
        self._configure(dataclasses.replace(self.settings, admission=bounds))

    def set_log_level(self, level: str) -> None:
        logging.set_level(level)
        self._configure(self.settings)

    def set_start_problem(self, problem: str) -> None:
        for worker in self._workers.values():
            if worker.report.stage is Stage.OPEN:
                worker.send(messages.SetStartProblem(problem))

    def _configure(self, settings: GatewaySettings) -> None:
        self.settings = settings
        for worker in self._workers.values():
            worker.send(messages.Configure(settings, logging.current_level()))

    def list_client_descriptors(self) -> list[int]:
        return [sock.fileno() for sock in self._sockets["--listen"]]

    def offer(self) -> tuple[Offer, list[int]]:
        """Return what a successor may take: the sockets of every fixed port."""
        addresses = {sock.fileno(): self._addresses[flag] for flag, socks in self._sockets.items() for sock in socks}
        addresses |= dict.fromkeys(self._admin_port.descriptors, self._addresses["--admin"])
        fixed = {descriptor: address for descriptor, address in addresses.items() if address.port}
        return Offer(list(fixed.values()), self._count_routable()), list(fixed)

    async def release(self, successor: str) -> Released:
        """Leave the ports and the name to a successor. The workers finish their streams."""
        await self._stop_accepting()
        self._admin_port.keep_alive = False
        self._admin_port.stop_accepting()
        with contextlib.suppress(Conflict):
            await self._listen("--admin", Address(self.settings.admin[0], 0), ())
        if successor == self._admin.name:
            self._admin.name = replaced_name(successor, int.from_bytes(os.urandom(2)))
            logging.bind_global(gateway_id=self._admin.name)
        for worker in self._workers.values():
            if worker.was_opened:
                worker.send(messages.Release(successor, self._admin.name, self._admin_url))
            else:
                worker.process.terminate()
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(RELEASE_SECONDS):
                await self._wait_until(lambda: self._count_at(Stage.RELEASED) == len(self._workers))
        return Released(self._drained)

    async def _stop_accepting(self) -> None:
        self._is_ending = True
        await cancel_and_wait(*self._acceptors)
        for sockets in self._sockets.values():
            for sock in sockets:
                sock.close()

    async def finished(self) -> None:
        await self._wait_until(lambda: not self._workers)

    async def stop(self, grace: float) -> None:
        """Let streams finish within `grace` seconds, and hand over the rest."""
        await self._stop_accepting()
        for worker in self._workers.values():
            if worker.was_opened and not grace:
                worker.send(messages.StopNow())
            else:
                worker.process.terminate()
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(grace + EXIT_SECONDS):
                await self.finished()
        await self._admin_port.close()


def _peer_flag(number: int) -> str:
    return f"--peer (worker {number})"
