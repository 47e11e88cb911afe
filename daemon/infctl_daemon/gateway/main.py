"""`infctl-gateway`: the start, signals and exit of a gateway process.

It listens at once and keeps retrying etcd; `/ready` returns 200 once the routing table is loaded and a group is ready.
On a port that was kept open for it, clients can wait, so it first loads that table (`kept_port`).
SIGTERM and SIGINT start a graceful shutdown, and SIGHUP reloads the settings that can change while it runs. A
process that is replaced by a new one finishes its streams and exits (`handover`).
"""

import argparse
import asyncio
import contextlib
import faulthandler
import os
import socket
import sys
from collections.abc import Sequence
from typing import Any

import structlog
import uvloop

from infctl.adapters.sdnotify import Notifier, feed_watchdog
from infctl.domain.errors import InfctlError
from infctl_daemon.gateway import handover, kept_port
from infctl_daemon.gateway.app import Gateway
from infctl_daemon.gateway.cli import HANDOVER_SOCKET, GatewaySettings, add_options, find_settings, read_arguments
from infctl_daemon.gateway.parent import fork
from infctl_daemon.gateway.service import build_gateway, run_service
from infctl_daemon.gateway.workers.supervisor import Supervisor
from infctl_daemon.runtime import log as logging
from infctl_daemon.runtime.console import print_error
from infctl_daemon.runtime.etcd_options import check_releases

SERVING = "routing table loaded"
SUCCESSOR_WAIT = 900.0  # seconds that a restarted gateway keeps serving while no new process starts
START_CHECK_SECONDS = 5.0  # about the time between saving a file and running infctl doctor
log = structlog.get_logger()


def main(argv: Sequence[str] | None = None) -> int:
    args = list(sys.argv[1:] if argv is None else argv)
    match args[:1]:
        case ["check-config"]:
            return _check_config(args[1:])
        case ["run"]:
            args = args[1:]
    arguments = read_arguments(args)
    notify = Notifier.from_environment()
    kept_sockets = kept_port.take_sockets()
    if kept_sockets:
        notify.drop_sockets()
    parent = fork(kept_sockets) if os.environ.get(HANDOVER_SOCKET) else None
    # if the watchdog aborts us (SIGABRT), the log shows where the loop was stuck
    faulthandler.enable()
    logging.configure(arguments.log_level or "info")
    try:
        # uvloop costs about 10 % less CPU per token than asyncio's loop
        with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
            runner.run(_run(arguments, notify, find_settings(arguments), parent, kept_sockets))
    except InfctlError as error:
        return print_error(error)
    return 0


def _check_config(args: Sequence[str]) -> int:
    from infctl_daemon.gateway.check_config import DEFAULT_FILE, check_for_service, print_schema
    from infctl_daemon.runtime.settings import report

    parser = argparse.ArgumentParser(
        prog="infctl-gateway check-config",
        description="Validate the settings. Print every problem (exit 2), or each value and its source.",
    )
    parser.add_argument("file", nargs="?", metavar="FILE", help=f"default: --config, or {DEFAULT_FILE}")
    parser.add_argument("--schema", action="store_true", help="print the JSON schema of gateway.yaml instead")
    add_options(parser)
    arguments = parser.parse_args(args)
    if arguments.schema:
        return print_schema()
    arguments.config = arguments.file or arguments.config or DEFAULT_FILE
    try:
        return report(check_for_service(arguments, arguments.config))
    except InfctlError as error:
        return print_error(error)


async def _run(
    arguments: argparse.Namespace,
    notify: Notifier,
    settings: GatewaySettings,
    parent: int | None,
    kept_sockets: list[socket.socket],
) -> None:
    """`parent` becomes readable when the unit's main process has exited."""
    loop = asyncio.get_running_loop()
    restarting = asyncio.Event()

    def detach(descriptor: int) -> None:
        loop.remove_reader(descriptor)
        notify.detach()
        restarting.set()

    if parent is not None:
        loop.add_reader(parent, detach, parent)
    logging.bind_global(gateway_id=settings.name)
    await check_releases(settings.etcd, settings.cluster, log.warning)

    async def run(gateway: Gateway | Supervisor) -> None:
        feed_watchdog(notify, alarm=parent is not None)
        reloading = _follow_sighup(arguments, gateway, notify)
        checking = asyncio.create_task(_check_next_start(arguments, gateway)) if parent is not None else None
        try:
            await run_service(
                gateway, _serve(gateway, notify, restarting, kept_sockets), reloading, asyncio.Event(), notify
            )
        finally:
            if checking is not None:
                checking.cancel()

    if settings.workers > 1:
        await run(Supervisor(settings))
    else:
        async with build_gateway(settings) as gateway:
            await run(gateway)


async def _serve(
    gateway: Gateway | Supervisor, notify: Notifier, restarting: asyncio.Event, kept_sockets: list[socket.socket]
) -> None:
    """Open the ports and serve. Return once a restart is over or past its deadline. Raises Conflict and NotReady."""
    settings = gateway.settings
    predecessor = await handover.Predecessor.find(settings.handover_socket) if settings.replace else None
    if predecessor is not None:
        kept_port.close(kept_sockets)  # it has them too
        kept_sockets = []
        await gateway.warm_up(predecessor.routable)
    elif kept_sockets and (kept_sockets := kept_port.select(kept_sockets, *settings.listen)):
        await gateway.warm_up(0)
    await gateway.open(predecessor, kept_sockets)
    if not settings.share_port:  # on a shared port, the other gateways can take new connections at once
        notify.keep_sockets(gateway.list_client_descriptors())
    server = handover.listen(settings.handover_socket)

    async def wait_for_successor(deadline: asyncio.Timeout) -> None:
        await restarting.wait()
        seconds = SUCCESSOR_WAIT if server else 0.0  # without the socket, we would only be in its way
        log.info("gateway.restarting", waits_for_successor_s=seconds)
        deadline.reschedule(asyncio.get_running_loop().time() + seconds)

    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(None) as deadline, asyncio.TaskGroup() as group:
            waits = [
                group.create_task(_notify_ready(gateway.has_table, notify)),
                group.create_task(wait_for_successor(deadline)),
            ]
            await (handover.hand_over(server, gateway.offer, gateway.release) if server else asyncio.Event().wait())
            for wait in waits:
                wait.cancel()
        async with asyncio.timeout(settings.restart_grace):
            await gateway.finished()


async def _notify_ready(has_table: asyncio.Event, notify: Notifier) -> None:
    """Report readiness to systemd once listening: an etcd outage must not fail the start."""
    notify.ready("waiting for etcd" if not has_table.is_set() else SERVING)
    await has_table.wait()
    notify.status(SERVING)


async def _check_next_start(arguments: argparse.Namespace, gateway: Gateway | Supervisor) -> None:
    """Keep trying the files that the unit's next start needs. Only this process has the service's user and sandbox."""
    from infctl_daemon.gateway.check_config import find_start_problem

    while True:
        await asyncio.sleep(START_CHECK_SECONDS)
        gateway.set_start_problem(await asyncio.to_thread(find_start_problem, arguments))


def _follow_sighup(
    arguments: argparse.Namespace, gateway: Gateway | Supervisor, notify: Notifier
) -> asyncio.Task[None]:
    """Reload settings on SIGHUP, if there is a configuration file."""
    from infctl_daemon.runtime.reload import Reloader, follow_sighup

    logger = logging.get("gateway", gateway=gateway.settings.name)
    if not arguments.config:
        return follow_sighup(None, logger)
    from infctl_daemon.gateway.check_config import check

    rules: dict[str, Any] = {
        "logLevel": lambda config: gateway.set_log_level(config.log_level),
        "limits": lambda config: gateway.set_limits(config.limits),
        "admission": lambda config: gateway.set_bounds(config.admission.to_bounds()),
        "limits.leaseTtlSeconds": None,  # leases keep the length they were granted with
        "limits.resumeWindowSeconds": None,
    }
    current_settings = check(arguments, arguments.config)
    return follow_sighup(
        Reloader(lambda: check(arguments, arguments.config), current_settings, rules, logger, notify, SERVING), logger
    )


if __name__ == "__main__":
    sys.exit(main())
