"""Stored blocks of real size that take a page of the disk: a hole, the model's state, and the seal.

They are valid blocks, so sweeps count their whole size and `infctl kv verify` accepts them. Loads do not read the hole,
and so miss damage inside it.
"""

import secrets
import zlib
from collections.abc import Callable
from pathlib import Path
from typing import BinaryIO

from infctl_engine import kv_blocks

STATE_BYTES = 8


class SparseBlocks:
    """The `BlockFiles` for KV of `size` bytes, which is all zeros up to the state at its end."""

    def __init__(self, size: int) -> None:
        self._size = size
        self._hole = size - STATE_BYTES
        self._hole_crc = zlib.crc32(bytes(self._hole))

    def _sealed(self, record: Path, state: bytes) -> bytes:
        return state + kv_blocks.seal_of(record, self._size, zlib.crc32(state, self._hole_crc))

    def read(self, copy: Path, buffer: memoryview) -> memoryview:
        with open(copy, "rb", buffering=0) as file:
            file.seek(self._hole)
            tail = file.read()
        state = tail[:STATE_BYTES]
        if tail != self._sealed(copy.parent, state):
            raise kv_blocks.BadBlock("corrupt")
        buffer[self._hole :] = state
        return buffer

    def write(
        self, folder: Path, record: Path, launch: str, parent: str, data: memoryview, wanted: Callable[[], bool]
    ) -> bool:
        def fill(file: BinaryIO) -> None:
            file.seek(self._hole)
            file.write(self._sealed(record, bytes(data[self._hole :])))

        name = kv_blocks.file_name(launch, secrets.token_hex(8), parent)  # with a random nonce, readers check the CRC
        return kv_blocks.publish(folder, record, name, fill, wanted)
