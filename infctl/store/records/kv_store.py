"""A pool's shared KV store. Only these settings are in etcd; everything about blocks is in the store's folder."""

from enum import StrEnum
from pathlib import Path

import msgspec

MANY_TOKENS = 1_000_000


class KvUse(StrEnum):
    """What a launch has got out of the store so far."""

    UNSUPPORTED = "unsupported"  # its KV layout cannot be stored
    UNSHARED = "unshared"  # no other launch can have its identity
    UNAVAILABLE = "unavailable"  # the last sweep could not use the folder
    NO_ROOM = "no-room"  # a store in memory has far less than it needs
    SMALL_HOST_TIER = "small-host-tier"  # so the engine drops writes
    NOT_REUSED_YET = "not-reused-yet"
    NEVER_REUSED = "never-reused"  # although it wrote MANY_TOKENS
    REUSED = "reused"


class KvStore(msgspec.Struct, frozen=True, kw_only=True):
    """`max_age`: how long an unused block is kept. `timeout`: how long one read may take before engines compute.

    `size_mib` is 0 for a store in memory, which each host sizes by itself.
    """

    path: str
    size_mib: int = 51_200
    max_age: float = 86_400.0
    timeout: float = 1.0

    @property
    def is_in_memory(self) -> bool:
        return not self.size_mib

    @property
    def size(self) -> int:
        """The size limit in bytes."""
        return self.size_mib * 2**20


def folder_of(path: str, cluster: str, pool: str) -> Path:
    """Return the pool's own folder in the shared one. infctl touches nothing beside it."""
    return Path(path, f"infctl_{cluster}_{pool}")
