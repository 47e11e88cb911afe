"""`infctl-noded`: reads the settings, locks the state directory and runs the agent.

SIGTERM or SIGINT stops the daemon and leaves the engines running for the next one. With --stop-groups-on-exit, the
first signal stops them gracefully and a second one kills them. SIGHUP reloads the configuration.
"""

import argparse
import asyncio
import faulthandler
import fcntl
import os
import signal
import sys
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from infctl.adapters.sdnotify import Notifier, feed_watchdog
from infctl.config.node_defaults import NodeDefaults
from infctl.domain.errors import Conflict, InfctlError
from infctl_daemon.node.agent import STOP_DEADLINE, Agent, NodeSettings
from infctl_daemon.node.options import add_options, find_settings, read_arguments
from infctl_daemon.runtime import log
from infctl_daemon.runtime.console import print_error
from infctl_daemon.runtime.etcd_options import check_releases
from infctl_daemon.runtime.memory import limit_malloc_arenas
from infctl_daemon.runtime.process_metrics import watch_certificates
from infctl_daemon.runtime.reload import Reloader, follow_sighup

if TYPE_CHECKING:  # pydantic is slow to load, and a daemon without a file does not need it
    from infctl.config.daemons.node import NodeConfig
    from infctl_daemon.runtime.settings import CheckedSettings

SUPERVISING = "supervising"


def lock(folder: Path) -> int:
    """Lock the state directory until this process exits. Raises Conflict if another daemon holds it."""
    folder.mkdir(parents=True, exist_ok=True, mode=0o700)
    fd = os.open(folder / "lock", os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    try:
        fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        os.close(fd)
        raise Conflict(f"another daemon is already using {folder}", reason="AlreadyRunning") from None
    return fd


async def serve(settings: NodeSettings, args: argparse.Namespace, notifier: Notifier) -> bool:
    """Return whether the daemon must start over. Raises ConfigError."""
    logger = log.get("noded", node=settings.node, cluster=settings.cluster)
    await check_releases(settings.etcd, settings.cluster, logger.warning)
    agent = Agent(settings, logger)
    watch_certificates(settings.etcd.tls, settings.engine_tls, settings.read_api.tls, *settings.other_certificates)

    def on_signal() -> None:
        if agent.stop.is_set():
            logger.warning("second signal: stopping immediately")
            agent.hurry.set()
            return
        logger.info("stopping", groups="stopped" if agent.stop_groups else "run on")
        notifier.stopping(STOP_DEADLINE + 10.0)
        agent.stop.set()

    loop = asyncio.get_running_loop()
    for number in (signal.SIGTERM, signal.SIGINT):
        loop.add_signal_handler(number, on_signal)
    logger.info("starting", endpoints=list(settings.etcd.endpoints), state_dir=str(settings.state_dir))
    feed_watchdog(notifier)
    reloading = follow_sighup(_build_reloader(agent, args, logger, notifier), logger)
    # report ready now: if the store is unreachable, the daemon waits instead of failing
    notifier.ready(SUPERVISING)
    try:
        await agent.run()
    finally:
        reloading.cancel()
    starts_over = agent.must_start_over and not agent.hurry.is_set()
    logger.info("starting over, because etcd was replaced" if starts_over else "stopped")
    return starts_over


def _build_reloader(
    agent: Agent, args: argparse.Namespace, logger: log.Logger, notifier: Notifier
) -> Reloader[NodeConfig] | None:
    """Build the SIGHUP reloader, or return None if there is no configuration file."""
    if not args.config:
        return None

    from infctl_daemon.node.check_config import check

    def read() -> CheckedSettings[NodeConfig]:
        return check(args, args.config)

    def adopt_stop(config: NodeConfig) -> None:
        agent.stop_groups = config.stop_groups_on_exit

    rules: dict[str, Callable[[NodeConfig], None] | None] = {
        "stopGroupsOnExit": adopt_stop,
        "logLevel": lambda config: log.set_level(config.log_level),
        "limits": lambda config: agent.adopt_limits(config.limits),
        "limits.leaseTtlSeconds": None,  # a granted lease's TTL cannot change
    }
    return Reloader(read, read(), rules, logger, notifier, SUPERVISING)


def main(argv: Sequence[str] | None = None) -> int:
    arguments = list(sys.argv[1:] if argv is None else argv)
    match arguments[:1]:
        case ["check-config"]:
            return _check_config(arguments[1:])
        case ["install"]:
            from infctl_daemon.node.install import main as install

            return install(arguments[1:])
        case ["run"]:
            arguments = arguments[1:]
    args = read_arguments(arguments)
    if args.once:
        from infctl_daemon.node.dry_run import main as once

        return once(args)
    return _run(args)


def _run(args: argparse.Namespace) -> int:
    # log the stack when systemd's watchdog sends SIGABRT
    faulthandler.enable()
    # /proc is read in a thread; the default 5 ms would delay the loop just when it writes a fault
    sys.setswitchinterval(0.0005)
    limit_malloc_arenas()
    log.configure(args.log_level or NodeDefaults.log_level)
    try:
        settings = find_settings(args)
        log.set_level(settings.log_level)
        lock_fd = lock(settings.state_dir)
        try:
            environment = dict(os.environ)  # with systemd's variables
            if asyncio.run(serve(settings, args, Notifier.from_environment())):
                # Nothing that it has learnt from the old store is valid, and a new process adopts the engines.
                os.execve(sys.executable, [sys.executable, "-P", *sys.argv], environment)
        finally:
            os.close(lock_fd)
    except InfctlError as error:
        log.get("noded").error(error.message, reason=error.reason, hint=error.hint)
        return error.exit_code
    return 0


def _check_config(arguments: Sequence[str]) -> int:
    from infctl_daemon.node.check_config import DEFAULT_FILE, check
    from infctl_daemon.runtime.settings import report

    parser = argparse.ArgumentParser(
        prog="infctl-noded check-config",
        description="Report every problem in the settings (exit 2), or print each value and its source.",
    )
    parser.add_argument("file", nargs="?", metavar="FILE", help=f"default: --config, or {DEFAULT_FILE}")
    add_options(parser)
    args = parser.parse_args(arguments)
    args.config = args.file or args.config or DEFAULT_FILE
    try:
        return report(check(args, args.config))
    except InfctlError as error:
        return print_error(error)


if __name__ == "__main__":
    sys.exit(main())
