"""Detects that a file has changed, without reading it."""

import os
from pathlib import Path


def file_stamp(path: Path | None) -> tuple[int, int, int]:
    """Return (mtime, inode, mode), or zeros if the file does not exist."""
    if path is None:
        return (0, 0, 0)
    try:
        stat = os.stat(path)
    except OSError:
        return (0, 0, 0)
    return (stat.st_mtime_ns, stat.st_ino, stat.st_mode)
