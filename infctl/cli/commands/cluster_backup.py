"""`infctl cluster snapshot` and `restore`."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from infctl.cli import io
from infctl.cli.host_changes import Force, change_host, confirm_on_host
from infctl.cli.options import Confirm
from infctl.cli.progress import print_progress
from infctl.client.hosts import snapshots
from infctl.client.hosts.state import (
    require_state,
)
from infctl.domain.errors import UsageError

SNAPSHOT = """Take a snapshot of etcd on this control host.

It prints the file's path. Unlike a scheduled snapshot, this one is never deleted.

\b
Examples:
  infctl cluster snapshot
"""
RESTORE = """Restore etcd, or recover from a lost quorum.

Run it on one control host, which becomes the only etcd member; the others join it by themselves. Without FILE it uses
this host's own data. Engines keep running, and hosts, users, tokens and API keys stay as they are now. After a restore
from FILE the controller is paused, and `infctl doctor` shows where the snapshot differs from what runs.

\b
Examples:
  infctl cluster restore before-upgrade.db --confirm default
"""


def snapshot() -> None:
    io.out(str(change_host(lambda: snapshots.take(require_state(control=True), "manual"))))


def restore(
    file: Annotated[str | None, typer.Argument(metavar="[FILE]", show_default=False)] = None,
    confirm: Confirm = "",
    force: Force = False,
) -> None:
    if file == "":
        raise UsageError("FILE is empty", hint="name a snapshot, or leave it out to use this host's own data")
    source = file or "this host's own"
    confirm_on_host(
        f"Replace the data of all etcd members with {source}?", require_state(control=True).cluster.name, confirm
    )
    path = Path(file).expanduser().absolute() if file else None
    change_host(lambda: snapshots.restore(require_state(), path, print_progress, force=force))
    io.out("next: infctl doctor" + (", then infctl controller resume" if file else ""))
