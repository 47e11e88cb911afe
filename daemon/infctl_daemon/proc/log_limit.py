"""Keeps an engine's log file from filling the disk.

A pipe or a file size limit could kill the engine, so it appends to a plain file and we punch a hole over the oldest
part. Where holes are unsupported, the file is truncated and its tail rewritten, which can lose concurrent lines. Disk
use is at most `KEEP + SLACK` plus one second of output.
"""

from __future__ import annotations

import asyncio
import ctypes
import os
from pathlib import Path

from infctl_daemon.runtime.ticker import next_tick

TAIL_BYTES = 1 << 20  # kept when the file has to be truncated
KEEP = 64 << 20
SLACK = 16 << 20
EVERY = 1.0
_BLOCK = 1 << 20
_KEEP_SIZE, _PUNCH_HOLE = 1, 2  # include/uapi/linux/falloc.h

_libc = ctypes.CDLL(None, use_errno=True)
_libc.fallocate.argtypes = [ctypes.c_int, ctypes.c_int, ctypes.c_int64, ctypes.c_int64]


def on_disk(path: Path) -> int:
    """Return the file's disk usage in bytes, or 0 if it does not exist."""
    try:
        return path.stat().st_blocks * 512
    except OSError:
        return 0


async def keep_bounded(path: Path, every: float = EVERY, keep: int = KEEP, slack: int = SLACK) -> None:
    """Check the file with one stat per interval and trim it in a thread, until cancelled."""
    while True:
        await next_tick(every)
        if on_disk(path) > keep + slack:
            await asyncio.to_thread(bound, path, keep, slack)


def bound(path: Path, keep: int = KEEP, slack: int = SLACK) -> int:
    """Free all but the last `keep` bytes once the file uses `slack` more. Return the bytes freed."""
    try:
        fd = os.open(path, os.O_RDWR | os.O_APPEND | os.O_CLOEXEC)
    except OSError:
        return 0
    try:
        seen = os.fstat(fd)
        before = seen.st_blocks * 512
        if min(before, seen.st_size) <= keep + slack:
            return 0
        hole = (seen.st_size - keep) // _BLOCK * _BLOCK
        if hole > 0 and _punch(fd, hole):
            return max(0, before - os.fstat(fd).st_blocks * 512)
        return _rewrite(fd, seen.st_size, min(keep, TAIL_BYTES))
    except OSError:
        return 0
    finally:
        os.close(fd)


def _punch(fd: int, size: int) -> bool:
    return bool(_libc.fallocate(fd, _PUNCH_HOLE | _KEEP_SIZE, 0, size) == 0)


def _rewrite(fd: int, size: int, keep: int) -> int:
    end = os.pread(fd, keep, size - keep)
    os.ftruncate(fd, 0)  # the engine appends, so its next line lands at the new end
    os.write(fd, b"... output before this line was dropped\n" + end.partition(b"\n")[2])
    return size - os.fstat(fd).st_size
