"""The user that a systemd service runs as, so that root can try files with that user's permissions."""

import contextlib
import grp
import os
import pwd
import subprocess
from collections.abc import Iterator
from dataclasses import dataclass

_SYSTEMCTL_SECONDS = 30.0  # longer than systemctl itself waits for systemd (25 s)


@dataclass(frozen=True, slots=True)
class ServiceUser:
    """`command` is what systemd shows for the unit's ExecStart."""

    name: str
    uid: int
    gid: int
    groups: list[int]
    command: str

    @contextlib.contextmanager
    def impersonate(self) -> Iterator[None]:
        """Give the whole process this user's permissions in place of root's. It may be unable to import meanwhile."""
        with contextlib.ExitStack() as undo:
            undo.callback(os.setgroups, os.getgroups())
            os.setgroups(self.groups)
            undo.callback(os.setegid, os.getegid())
            os.setegid(self.gid)
            undo.callback(os.seteuid, 0)
            os.seteuid(self.uid)
            yield


def find_service_user(unit: str) -> ServiceUser | None:
    """Return None unless we are root, and the unit is installed with a user who exists."""
    if os.geteuid() != 0:
        return None
    argv = ["systemctl", "show", "--property=User,Group,SupplementaryGroups,ExecStart", unit]
    try:
        shown = subprocess.run(
            argv, capture_output=True, text=True, errors="replace", timeout=_SYSTEMCTL_SECONDS
        ).stdout
        settings = dict(line.split("=", 1) for line in shown.splitlines() if "=" in line)
        name = settings["User"]
        account = pwd.getpwuid(int(name)) if name.isdigit() else pwd.getpwnam(name)
        gid = _find_group(settings["Group"]) if settings.get("Group") else account.pw_gid
        groups = [
            *os.getgrouplist(account.pw_name, gid),
            *map(_find_group, settings.get("SupplementaryGroups", "").split()),
        ]
    except OSError, subprocess.TimeoutExpired, KeyError:
        return None
    return ServiceUser(account.pw_name, account.pw_uid, gid, groups, settings.get("ExecStart", ""))


def _find_group(name: str) -> int:
    return int(name) if name.isdigit() else grp.getgrnam(name).gr_gid
