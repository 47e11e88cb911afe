"""Credentials for etcd password authentication."""

from dataclasses import dataclass
from pathlib import Path


@dataclass(frozen=True, slots=True)
class PasswordLogin:
    """The password is the first line of its file, which is read at each login."""

    user: str
    password_file: Path
