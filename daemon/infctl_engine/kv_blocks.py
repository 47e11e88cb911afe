"""The format of a KV store's folder, for engines, daemons and the CLI alike.

    staging/<launch>.<nonce>.<parent>.kv                      allocated, being written, or sealed
    blocks/<identity>/<ab>/<name>/<launch>.<nonce>.<parent>.kv  published
    usage.json                                                the result of the last sweep

A block's name digests its identity and key; `parent` is the name of the block before it in the prompt. The file holds
the KV, then a seal with the name, the length and a CRC-32. The nonce is 32 random bits, then 32 bits of the KV's
XXH3, which is several times faster to check. Blocks that release 0.2.0 stored have a wholly random nonce, and are
checked by their CRC-32. SGLang depends on xxhash, so every engine has it.

Invariants: a block becomes visible by one rename, after it is sealed; nothing is returned unless a checksum matches; no
two writes have the same file name, so deleting one can never remove a newer block.
"""

from __future__ import annotations

import contextlib
import hashlib
import os
import re
import secrets
import shutil
import stat
import struct
import zlib
from collections.abc import Callable
from pathlib import Path
from typing import BinaryIO

import xxhash

from infctl_engine import host_memory

SHARED_MEMORY = Path("/dev/shm")
STAGING = "staging"
BLOCKS = "blocks"
USAGE = "usage.json"
NO_PARENT = "0" * 32
NAME = re.compile(r"[0-9a-f]{32}")
FILE = re.compile(r"(?P<launch>[a-z0-9][-a-z0-9.]*)\.[0-9a-f]{16}\.(?P<parent>[0-9a-f]{32})\.kv")

_ENGINE_SHM_BYTES = 8 * 2**30  # NCCL and SGLang need /dev/shm too; their manuals ask for a few GiB

_MAGIC = b"infctlK1"
_SEAL = struct.Struct("<8s32sQI")
SEAL_BYTES = _SEAL.size


class BadBlock(Exception):
    """`reason` is `corrupt`, or `stale` for an intact block of another identity, key or size."""

    def __init__(self, reason: str) -> None:
        super().__init__(reason)
        self.reason = reason


def name_of(identity: str, key: str) -> str:
    return hashlib.sha256(f"{identity}\0{key}".encode()).hexdigest()[:32]


def record_of(folder: Path, identity: str, name: str) -> Path:
    """Return the directory that holds a block's published copies."""
    return folder / BLOCKS / identity / name[:2] / name


def check_private(folder: Path) -> None:
    """Raise OSError unless the folder is this user's alone: KV reveals prompts, and planted KV changes answers."""
    status = folder.lstat()
    if not stat.S_ISDIR(status.st_mode) or status.st_uid != os.geteuid() or status.st_mode & 0o077:
        raise PermissionError(f"{folder} must be a directory with mode 0700 that belongs to the engines' user")


def free_bytes(folder: Path) -> int:
    """Return how much the file system can still take; below 0, it has too much. A reserve is left for others.

    All that is in /dev/shm together never gets more memory than remains available beside it.
    """
    disk = shutil.disk_usage(folder)
    if not folder.is_relative_to(SHARED_MEMORY):
        return disk.free - min(2**30, disk.total // 20)
    return min(disk.free - min(_ENGINE_SHM_BYTES, disk.total // 2), (host_memory.available_bytes() - disk.used) // 2)


def copies(record: Path) -> list[Path]:
    """Return a block's published copies: one as a rule, more if launches wrote it at the same time."""
    try:
        return [record / file for file in os.listdir(record) if FILE.fullmatch(file)]
    except FileNotFoundError:
        return []


def write(folder: Path, record: Path, launch: str, parent: str, data: memoryview, wanted: Callable[[], bool]) -> bool:
    """Write a block, and publish it if it is still `wanted` when it is sealed. Raises OSError.

    There is no fsync: a block that a power cut has torn fails its checksum.
    """
    crc = zlib.crc32(data)
    nonce = secrets.token_hex(4) + _hash_kv(data, crc)

    def fill(file: BinaryIO) -> None:
        file.write(data)
        file.write(seal_of(record, data.nbytes, crc))

    return publish(folder, record, file_name(launch, nonce, parent), fill, wanted)


def file_name(launch: str, nonce: str, parent: str) -> str:
    return f"{launch}.{nonce}.{parent}.kv"


def seal_of(record: Path, length: int, crc: int) -> bytes:
    return _SEAL.pack(_MAGIC, record.name.encode(), length, crc)


def publish(
    folder: Path, record: Path, name: str, fill: Callable[[BinaryIO], None], wanted: Callable[[], bool]
) -> bool:
    """Stage a file, have `fill` write its KV and seal, and move it to `record` if it is still `wanted`."""
    staged = folder / STAGING / name
    _make_below(folder, staged.parent)
    try:
        with open(os.open(staged, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "wb") as file:
            fill(file)
        if not wanted():
            return False
        _make_below(folder, record)
        staged.rename(record / staged.name)
        return True
    finally:
        with contextlib.suppress(OSError):
            staged.unlink()


def _make_below(folder: Path, path: Path) -> None:
    """Create directories, but never the store's own: if that is missing, its file system may not be mounted."""
    if path != folder and not path.is_dir():
        _make_below(folder, path.parent)
        path.mkdir(mode=0o700, exist_ok=True)


def _hash_kv(data: memoryview, crc: int) -> str:
    """Return the second half of a nonce. It covers the seal's CRC-32 too."""
    digest = xxhash.xxh3_64(seed=crc)
    digest.update(data)  # releases the GIL
    return digest.hexdigest()[:8]


def read(copy: Path, buffer: memoryview | None = None) -> memoryview:
    """Return the KV in a published copy, in `buffer` if given, which it must fill. Raises BadBlock or OSError."""
    # No file object: after each of its extra system calls this thread would wait for the scheduler's GIL.
    descriptor = os.open(copy, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK)
    try:
        length = os.fstat(descriptor).st_size - SEAL_BYTES
        seal = os.pread(descriptor, SEAL_BYTES, max(0, length))
        if len(seal) != SEAL_BYTES:
            raise BadBlock("corrupt")
        magic, name, sealed_length, crc = _SEAL.unpack(seal)
        if magic != _MAGIC or sealed_length != length:
            raise BadBlock("corrupt")
        data = memoryview(bytearray(length)) if buffer is None else buffer
        if name != copy.parent.name.encode() or data.nbytes != length:
            raise BadBlock("stale")
        filled = 0
        while filled < length and (count := os.readv(descriptor, [data[filled:]])):
            filled += count
    finally:
        os.close(descriptor)
    nonce = copy.name.split(".")[-3]
    if filled != length or not (nonce.endswith(_hash_kv(data, crc)) or zlib.crc32(data) == crc):
        raise BadBlock("corrupt")
    return data


def remove(copy: Path) -> None:
    """Delete exactly this copy, and its record unless that has another. Raises OSError."""
    copy.unlink(missing_ok=True)
    with contextlib.suppress(OSError):
        copy.parent.rmdir()
