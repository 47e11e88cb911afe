"""Reads the tail of an engine's log file, with bounded memory."""

from __future__ import annotations

import os
from dataclasses import dataclass
from pathlib import Path

BLOCK = 64 * 1024
MAX_BYTES = 1024 * 1024


@dataclass(frozen=True, slots=True)
class Tail:
    """Lines, the last possibly unfinished. `end` is the file's size; `cut` means the byte limit dropped lines."""

    text: bytes
    end: int
    cut: bool = False


def tail(path: Path, lines: int, most: int = MAX_BYTES) -> Tail:
    """Return the last `lines` lines, up to `most` bytes. A missing file is empty. Raises OSError."""
    try:
        fd = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    except FileNotFoundError:
        return Tail(b"", 0)
    try:
        end = at = os.fstat(fd).st_size
        floor = max(0, end - most)
        blocks: list[bytes] = []
        newlines = 0
        # one extra newline marks the start of the first line
        while at > floor and newlines <= lines and lines > 0:
            start = max(floor, at - BLOCK)
            block = os.pread(fd, at - start, start)
            newlines += block.count(b"\n")
            blocks.append(block)
            at = start
    finally:
        os.close(fd)
    *whole, rest = b"".join(reversed(blocks)).split(b"\n")
    found = [line + b"\n" for line in whole] + ([rest] if rest else [])
    if at > 0 and len(found) > 1:
        found = found[1:]  # drop the partial first line
    return Tail(b"".join(found[-lines:]) if lines > 0 else b"", end, cut=at > 0 and lines > 0 and len(found) < lines)


def more(path: Path, at: int, most: int = BLOCK) -> tuple[bytes, int]:
    """Read up to `most` bytes from offset `at` (0 if the file shrank), and return them with the new offset."""
    try:
        with open(path, "rb") as file:
            size = os.fstat(file.fileno()).st_size
            file.seek(at if at <= size else 0)
            data = file.read(most)
            return data, file.tell()
    except FileNotFoundError:
        return b"", 0
