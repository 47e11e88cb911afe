"""Reads the tail of an engine's log file, with bounded memory."""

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


def tail(path: Path, lines: int, max_bytes: int = MAX_BYTES) -> Tail:
    """Return the last `lines` lines, up to `max_bytes`. A missing file is empty. Raises OSError."""
    try:
        fd = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    except FileNotFoundError:
        return Tail(b"", 0)
    try:
        end = offset = os.fstat(fd).st_size
        floor = max(0, end - max_bytes)
        blocks: list[bytes] = []
        newlines = 0
        # one extra newline marks the start of the first line
        while offset > floor and newlines <= lines and lines > 0:
            start = max(floor, offset - BLOCK)
            block = os.pread(fd, offset - start, start)
            newlines += block.count(b"\n")
            blocks.append(block)
            offset = start
    finally:
        os.close(fd)
    *whole_lines, rest = b"".join(reversed(blocks)).split(b"\n")
    tail_lines = [line + b"\n" for line in whole_lines] + ([rest] if rest else [])
    if offset > 0 and len(tail_lines) > 1:
        tail_lines = tail_lines[1:]  # drop the partial first line
    if lines <= 0:
        return Tail(b"", end)
    return Tail(b"".join(tail_lines[-lines:]), end, cut=offset > 0 and len(tail_lines) < lines)


def read_from(path: Path, offset: int, max_bytes: int = BLOCK) -> tuple[bytes, int]:
    """Read up to `max_bytes` from `offset` (0 if the file shrank), and return them with the new offset."""
    try:
        with open(path, "rb") as file:
            size = os.fstat(file.fileno()).st_size
            file.seek(offset if offset <= size else 0)
            data = file.read(max_bytes)
            return data, file.tell()
    except FileNotFoundError:
        return b"", 0
