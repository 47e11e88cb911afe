"""The host paths that an engine's container sees, and the rule by which a node allows them."""

import posixpath
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import PurePosixPath


@dataclass(frozen=True, slots=True)
class Mount:
    source: str
    target: str
    writable: bool = False

    def __str__(self) -> str:
        return f"{self.source}:{self.target}:{'rw' if self.writable else 'ro'}"


def parse_mount(text: str) -> Mount:
    """Read `SOURCE[:TARGET][:ro|rw]`. Raises ValueError."""
    paths = text.split(":")
    mode = paths.pop() if paths[-1] in ("ro", "rw") else "ro"
    if len(paths) not in (1, 2) or not all(path.startswith("/") and path.isprintable() for path in paths):
        raise ValueError(f"must be SOURCE[:TARGET][:ro|rw] with absolute paths, not {text!r}")
    return Mount(posixpath.normpath(paths[0]), posixpath.normpath(paths[-1]), mode == "rw")


def is_allowed(mount: Mount, allowed: Iterable[Mount]) -> bool:
    """Check that the source is at or below an allowed one. Symbolic links must be resolved in both."""
    source = PurePosixPath(mount.source)
    return any(source.is_relative_to(rule.source) and (rule.writable or not mount.writable) for rule in allowed)
