"""Keeps an engine's log file from filling the disk.

A pipe or a file size limit could kill the engine, so it appends to a plain file and we punch a hole over the oldest
part. Where holes are unsupported, the file is truncated and its tail rewritten, which can lose concurrent lines. Disk
use is at most `KEEP_BYTES + SLACK_BYTES` plus one second of output.
"""

import asyncio
import ctypes
import os
from pathlib import Path

from infctl_daemon.runtime.ticker import next_tick

TAIL_BYTES = 1 << 20  # kept when the file has to be truncated
KEEP_BYTES = 64 << 20
SLACK_BYTES = 16 << 20
CHECK_INTERVAL = 1.0
_BLOCK = 1 << 20
# include/uapi/linux/falloc.h
_KEEP_SIZE = 1
_PUNCH_HOLE = 2

_libc = ctypes.CDLL(None, use_errno=True)
_libc.fallocate.argtypes = [ctypes.c_int, ctypes.c_int, ctypes.c_int64, ctypes.c_int64]


def disk_usage(path: Path) -> int:
    """Return the file's disk usage in bytes, or 0 if it does not exist."""
    try:
        return path.stat().st_blocks * 512
    except OSError:
        return 0


async def keep_bounded(
    path: Path, interval: float = CHECK_INTERVAL, keep: int = KEEP_BYTES, slack: int = SLACK_BYTES
) -> None:
    """Check the file with one stat per interval and trim it in a thread, until cancelled."""
    while True:
        await next_tick(interval)
        if disk_usage(path) > keep + slack:
            await asyncio.to_thread(trim, path, keep, slack)


def trim(path: Path, keep: int = KEEP_BYTES, slack: int = SLACK_BYTES) -> int:
    """Free all but the last `keep` bytes once the file uses `slack` more. Return the bytes freed."""
    try:
        fd = os.open(path, os.O_RDWR | os.O_APPEND | os.O_CLOEXEC)
    except OSError:
        return 0
    try:
        stat = os.fstat(fd)
        used_bytes = stat.st_blocks * 512
        if min(used_bytes, stat.st_size) <= keep + slack:
            return 0
        hole = (stat.st_size - keep) // _BLOCK * _BLOCK
        if hole > 0 and _punch_hole(fd, hole):
            return max(0, used_bytes - os.fstat(fd).st_blocks * 512)
        return _rewrite(fd, stat.st_size, min(keep, TAIL_BYTES))
    except OSError:
        return 0
    finally:
        os.close(fd)


def _punch_hole(fd: int, size: int) -> bool:
    return bool(_libc.fallocate(fd, _PUNCH_HOLE | _KEEP_SIZE, 0, size) == 0)


def _rewrite(fd: int, size: int, keep: int) -> int:
    tail = os.pread(fd, keep, size - keep)
    os.ftruncate(fd, 0)  # the engine appends, so its next line lands at the new end
    os.write(fd, b"... output before this line was dropped\n" + tail.partition(b"\n")[2])
    return size - os.fstat(fd).st_size
