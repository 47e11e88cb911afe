"""`infctl cluster snapshot` and `restore`."""

from pathlib import Path
from typing import Annotated

import typer

from infctl.cli import io
from infctl.cli.host_changes import Address, Force, Name, change_host, check_address, confirm_on_host
from infctl.cli.options import Confirm
from infctl.cli.progress import print_progress
from infctl.client.hosts import new_host, snapshots
from infctl.client.hosts.setup import HostOptions
from infctl.client.hosts.state import require_state
from infctl.domain.errors import NotFound, UsageError

SNAPSHOT = """Take a snapshot of etcd on this control host.

It prints the file's path. Unlike a scheduled snapshot, this one is never deleted. It holds no prompts or answers. A
copy of its folder is a whole backup: it also holds the CA's key and the tokens, so keep it secret.

\b
Examples:
  infctl cluster snapshot
"""
RESTORE = """Restore etcd, or recover from a lost quorum.

Run it on one control host, which becomes the only etcd member; the others join it by themselves. Without FILE it uses
this host's own data. Engines keep running, and hosts, users, tokens and API keys stay as they are now. After a restore
from FILE the controller is paused, and `infctl doctor` shows where the snapshot differs from what runs. Journals,
stored responses and tool results in etcd are then lost, because no snapshot has them.

If no control host is left, run it on a new host with any name and address. FILE is then a copy of the folder
/var/lib/infctl/snapshots, or a snapshot in that copy. The new host takes the place of all control hosts. Of a folder,
the newest snapshot is restored.

\b
Examples:
  infctl cluster restore before-upgrade.db --confirm default
  infctl cluster restore /mnt/backup/snapshots --confirm default
"""


def snapshot() -> None:
    io.out(str(change_host(lambda: snapshots.take(require_state(control=True), snapshots.MANUAL))))


def restore(
    file: Annotated[str | None, typer.Argument(metavar="[FILE]", show_default=False)] = None,
    name: Name = "",
    address: Address = "",
    confirm: Confirm = "",
    force: Force = False,
) -> None:
    if file == "":
        raise UsageError("FILE is empty", hint="name a snapshot, or leave it out to use this host's own data")
    options = HostOptions(name, check_address(address), False, force, print_progress)
    is_new_host = new_host.is_new()
    path = Path(file).expanduser().absolute() if file else None
    if path and path.is_dir():
        path = snapshots.find_newest(path)
    if is_new_host:
        if path is None:
            raise NotFound("this host has no cluster's data", hint=f"name a copy of {snapshots.SNAPSHOTS}")
        backup = new_host.read_backup(path)
        _confirm(new_host.describe_restore(backup), backup.cluster.name, confirm)
        change_host(lambda: new_host.restore(options, backup))
    else:
        state = require_state(control=True)
        new_host.check_same_host(options, state)
        _confirm(snapshots.describe_restore(state, path), state.cluster.name, confirm)
        change_host(lambda: snapshots.restore(require_state(), path, print_progress, force=force))
    io.out("next: infctl doctor" + (", then infctl controller resume" if file else ""))


def _confirm(consequences: list[str], cluster: str, confirm: str) -> None:
    for line in consequences:
        io.err(line)
    confirm_on_host(f"Restore the cluster {cluster}?", cluster, confirm)
