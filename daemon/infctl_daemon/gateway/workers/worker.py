"""A worker process: a whole gateway that gets its settings and its connections from the supervisor."""

import asyncio
import contextlib
import faulthandler
import signal
import socket
import sys

import structlog
import uvloop
from aiohttp import web

from infctl.adapters.sdnotify import Notifier
from infctl.domain.errors import InfctlError
from infctl_daemon.gateway.app import Gateway
from infctl_daemon.gateway.auth.middleware import OPEN
from infctl_daemon.gateway.service import build_gateway, run_service
from infctl_daemon.gateway.workers import messages
from infctl_daemon.gateway.workers.messages import Stage
from infctl_daemon.runtime import log as logging

log = structlog.get_logger()


class Worker:
    def __init__(self, gateway: Gateway, channel: socket.socket) -> None:
        self._gateway = gateway
        self._channel = channel
        self._stage = Stage.STARTING
        self.stop = asyncio.Event()
        gateway.on_drain_intent = lambda drained: messages.send(channel, messages.SetDrained(drained))
        gateway.client_app.on_response_prepare.append(self._report_readiness)

    async def serve(self, routable: int | None) -> None:
        """Follow the supervisor's messages. Raises NotReady and Conflict."""
        gateway = self._gateway
        if routable is not None:
            await gateway.warm_up(routable)
        self._report(Stage.WARM)
        with contextlib.suppress(EOFError):
            while True:
                message, sockets = await messages.receive(self._channel)
                if isinstance(message, messages.StopNow):
                    return
                await self._handle_message(message, sockets)
        log.error("gateway.supervisor_lost", hint="this worker stops; start the gateway again")
        if self._stage is Stage.OPEN:
            await gateway.release(gateway.settings.name)  # the next start needs our name and peer port
        self.stop.set()
        await asyncio.Event().wait()  # returning would forfeit the grace period

    async def _handle_message(self, message: messages.Message, sockets: list[socket.socket]) -> None:
        gateway = self._gateway
        match message:
            case messages.Configure(settings, log_level):
                gateway.set_limits(settings.limits)
                gateway.set_bounds(settings.admission)
                gateway.set_log_level(log_level)
            case messages.Open(url, admin, drained):
                gateway.context.url = url
                gateway.context.admin = admin
                gateway.set_drained(drained)
                await gateway.open_as_worker(*sockets)
                self._report(Stage.OPEN)
            case messages.SetDrained(drained):
                gateway.set_drained(drained)
            case messages.SetStartProblem(problem):
                gateway.set_start_problem(problem)
            case messages.SetCrowded(crowded):
                gateway.set_crowded(crowded)
            case messages.Release(successor, name, admin):
                gateway.context.worker_of = name
                gateway.context.admin = admin
                await gateway.release(successor)
                self._report(Stage.RELEASED)
                gateway.context.spawn(self._finish())

    async def _finish(self) -> None:
        await self._gateway.finished()
        self.stop.set()

    async def keep_reporting(self) -> None:
        while True:
            self._report(self._stage)
            await asyncio.sleep(messages.REPORT_SECONDS)

    async def _report_readiness(self, request: web.Request, response: web.StreamResponse) -> None:
        """Tell the supervisor first, so that a client that has seen us ready is not sent to a worker that is not."""
        if request.path in OPEN:
            self._report(self._stage)

    def _report(self, stage: Stage) -> None:
        self._stage = stage
        gateway = self._gateway
        report = messages.Report(
            stage=Stage.RELEASED if self.stop.is_set() else stage,
            connections=gateway.status.clients.open,
            routable=len(gateway.table.endpoints()),
            has_table=gateway.has_table.is_set(),
        )
        messages.send(self._channel, report)


async def _run(channel: socket.socket) -> None:
    start, _ = await messages.receive(channel)
    assert isinstance(start, messages.Start)
    logging.bind_global(gateway_id=start.settings.process_name)
    async with build_gateway(start.settings) as gateway:
        worker = Worker(gateway, channel)
        reporting = asyncio.create_task(worker.keep_reporting())
        await run_service(gateway, worker.serve(start.routable), reporting, worker.stop, Notifier())


def main(descriptor: str, log_level: str) -> int:
    signal.signal(signal.SIGHUP, signal.SIG_IGN)  # the supervisor reloads
    faulthandler.enable()
    logging.configure(log_level)
    channel = socket.socket(fileno=int(descriptor))
    try:
        uvloop.run(_run(channel))
    except InfctlError as error:
        messages.send(channel, error)
        return error.exit_code
    return 0


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
