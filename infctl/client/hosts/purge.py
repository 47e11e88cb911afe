"""`infctl cluster leave --purge`: deletes the programs that `init` or `join` has installed, once the host has left.

Invariants: a folder under /opt/infctl goes only if it has the mark of its installation, and a link only if it leads
into such a folder; models, backups and users stay; the copy that runs this command goes last.
"""

import contextlib
import os
import shutil
import sys
from pathlib import Path

from infctl.client.hosts import installation, sglang, units
from infctl.client.hosts.state import FOLDER
from infctl.client.local.sglang_install import is_installed
from infctl.domain.errors import Conflict

STATE = Path("/var/lib/infctl")  # also the engines' home, with their compiled kernels
CACHE = Path("/var/cache/infctl")
RUN = Path("/run/infctl")
SYSUSERS = Path("/etc/sysusers.d")
_SERVICES = (units.AGENT, units.NODED, units.GATEWAY)


def check_unused() -> None:
    """Raise Conflict if services that were set up by hand may still need the programs."""
    if remaining := [unit for unit in _SERVICES if units.path_of(unit).exists()]:
        hint = "infctl cluster did not set it up; see docs/start/install.md#uninstall"
        raise Conflict(f"{remaining[0]}.service is still installed", hint=hint)


def list_installed() -> list[Path]:
    """Return what `purge` deletes, in its order."""
    entries = sorted(installation.COPIES.glob("*"))
    folders = [
        entry
        for entry in entries
        if not entry.is_symlink() and (installation.is_complete(entry) or is_installed(entry))
    ]
    folders.sort(key=lambda folder: Path(sys.prefix).is_relative_to(folder))
    links = [
        link
        for link in (sglang.LINK, installation.COMMAND)
        if link.is_symlink() and any((link.parent / link.readlink()).is_relative_to(folder) for folder in folders)
    ]
    files = [SYSUSERS / f"{units.NODED}.conf", SYSUSERS / f"{units.GATEWAY}.conf", STATE / "engine"]
    return [*filter(os.path.lexists, files), *links, *folders]


def purge() -> list[Path]:
    """Return what stays in infctl's folders. Raises Conflict or OSError."""
    check_unused()
    for path in list_installed():
        if path.is_dir() and not path.is_symlink():
            shutil.rmtree(path)
        else:
            path.unlink()
    folders = [CACHE / "huggingface", CACHE, STATE, RUN, FOLDER, installation.COPIES]
    for folder in folders:
        with contextlib.suppress(OSError):  # only an empty one goes
            folder.rmdir()
    remaining_paths = [
        path for folder in (CACHE, STATE, FOLDER, installation.COPIES) for path in sorted(folder.glob("*"))
    ]
    return [*remaining_paths, *sorted(units.UNITS.glob("infctl-*.service.d"))]
