"""The unprivileged account that engines run as, if the daemon is given one (`engineUser`)."""

import os
import pwd
import stat
import subprocess
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from infctl.domain.engine.hub import CONFIG_FILES, weight_files
from infctl.domain.errors import ConfigError, StartFailed


@dataclass(frozen=True, slots=True)
class EngineUser:
    name: str
    uid: int
    gid: int
    groups: tuple[int, ...]
    home: Path

    @classmethod
    def named(cls, name: str) -> EngineUser | None:
        """Look the account up; return None if it is empty or the daemon's own. Raises ConfigError."""
        try:
            account = pwd.getpwnam(name) if name else None
        except KeyError:
            hint = "create it; infctl-noded install creates infctl-engine"
            raise ConfigError(f"engineUser: there is no user {name}", hint=hint) from None
        if account is None or account.pw_uid == os.geteuid():
            return None
        if os.geteuid() != 0:
            raise ConfigError(f"engineUser: only root can start engines as {name}", hint="remove engineUser")
        return cls(
            name, account.pw_uid, account.pw_gid, tuple(os.getgrouplist(name, account.pw_gid)), Path(account.pw_dir)
        )

    def env(self) -> dict[str, str]:
        return {"HOME": str(self.home), "USER": self.name}

    def share(self, path: Path, within: Path, *, write: bool = False) -> None:
        """Let this user use a file of ours below the directory `within`, which it can cross but not list."""
        file_mode = stat.S_IRGRP | (stat.S_IWGRP if write else 0)
        for target in (path, *(folder for folder in path.parents if folder.is_relative_to(within))):
            mode = file_mode if target == path else stat.S_IXGRP
            os.chown(target, -1, self.gid)
            target.chmod(stat.S_IMODE(target.stat().st_mode) | mode)

    def check_reads(self, path: Path) -> None:
        """Raise StartFailed if this user cannot read an existing file. Blocking."""
        if path.exists() and subprocess.run(["test", "-r", path], timeout=30, **popen_as(self)).returncode:
            raise StartFailed(
                f"engines run as {self.name}, which cannot read {path}; allow that, or change engineUser in node.yaml"
            )

    def check_reads_model(self, folder: Path) -> None:
        """Check the weights too, because safetensors saves files that only their owner can read."""
        for name in (*CONFIG_FILES, *weight_files([path.name for path in folder.glob("*")])[:1]):
            self.check_reads(folder / name)


def popen_as(user: EngineUser | None) -> dict[str, Any]:
    """Return the arguments with which `subprocess` runs a command as this user."""
    return {"user": user.uid, "group": user.gid, "extra_groups": user.groups} if user else {}
