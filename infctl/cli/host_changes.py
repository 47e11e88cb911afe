"""What the commands share that change this host as root."""

import os
import pwd
from collections.abc import Awaitable, Callable
from typing import Annotated

import typer

from infctl.cli.confirmation import ConfirmFlags, Risk, confirm_change
from infctl.cli.runner import run_async
from infctl.client.connect import ClusterTarget
from infctl.client.hosts.state import (
    lock_host,
)
from infctl.config.host_address import host_address
from infctl.domain.errors import ConfigError, UsageError

Name = Annotated[str, typer.Option("--name", metavar="NAME", help="The node's name; by default the host's.")]
Address = Annotated[
    str, typer.Option("--address", metavar="IP", help="The address at which the other hosts reach this one.")
]
Force = Annotated[
    bool,
    typer.Option(
        "--force",
        help="Overwrite the systemd units of infctl-noded and infctl-gateway even if you edited them. Also run the "
        "services from this installation, without copying it to /opt/infctl.",
    ),
]


def change_host[T](work: Callable[[], Awaitable[T]]) -> T:
    async def run() -> T:
        async with lock_host():
            return await work()

    if os.environ.get("SUDO_USER", "root") != "root":  # sudo -E keeps the user's, where root must leave no files
        os.environ["HOME"] = pwd.getpwuid(0).pw_dir
        for name in ("XDG_CONFIG_HOME", "XDG_CACHE_HOME"):
            os.environ.pop(name, None)
    os.umask(0o022)  # the services' users must reach their files; secrets get their own modes
    try:
        return run_async(run())
    except OSError as error:
        raise ConfigError(str(error), hint="fix that, and run the command again") from None


def check_address(address: str) -> str:
    try:
        return host_address(address) if address else ""
    except ValueError as error:
        raise UsageError(f"--address: {error}") from None


def confirm_on_host(question: str, name: str, confirm: str) -> None:
    target = ClusterTarget((), name, "this host")
    confirm_change(question, Risk.HIGH, name, ConfirmFlags(confirm=confirm), target, ask_reason=False)
