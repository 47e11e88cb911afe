"""The CRC-32 of token ids, which event ids carry so that a client can resume at a verified position."""

import struct
import zlib
from collections.abc import Sequence
from typing import Final

_pack_one: Final = struct.Struct("<I").pack


def packed(ids: Sequence[int]) -> bytes:
    """Return the ids as 4 bytes each, little endian."""
    return _pack_one(ids[0]) if len(ids) == 1 else struct.pack(f"<{len(ids)}I", *ids)


def crc_of(ids: Sequence[int], crc: int = 0) -> int:
    """Continue `crc` over more ids."""
    return zlib.crc32(packed(ids), crc)
