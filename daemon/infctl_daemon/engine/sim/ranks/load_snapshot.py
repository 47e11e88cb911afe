"""The load snapshot in shared memory, written by rank 0 and read by the HTTP process.

Reads never wait for the scheduler. The timestamp advances only when rank 0 completes an iteration, so a frozen group
shows an old timestamp while HTTP still responds. If it has a name in /dev/shm, it outlives a killed engine as SGLang's
does, and so does each rank's segment (`leave_segment`).
"""

import mmap
import os
import secrets
import struct
from pathlib import Path
from typing import NamedTuple

_SHM = Path("/dev/shm")

_FORMAT = struct.Struct("=d10q6d")
_IN_STEP = -1  # the byte after the loads of all attention ranks


class Loads(NamedTuple):
    """`timestamp` is seconds since 1970; counts are requests and tokens; `steps` counts forward passes."""

    timestamp: float
    running: int
    waiting: int
    used_tokens: int
    pending_tokens: int
    uncached_tokens: int
    steps: int
    prefill_steps: int
    prefilled: int
    prefill_busy_us: int
    received: int
    decode_moments: tuple[float, ...]


class LoadSnapshot:
    """Made before the processes are forked, so that all of them map the same page."""

    def __init__(self, ranks: int, named: bool = False) -> None:
        size = ranks * _FORMAT.size + 1
        self._path: Path | None = None
        if not named:
            self._page = mmap.mmap(-1, size)
            return
        self._path = _SHM / f"sglang_loads_sim_{secrets.token_hex(4)}.shm"
        with open(self._path, "xb+") as file:
            file.truncate(size)
            self._page = mmap.mmap(file.fileno(), size)

    def leave_segment(self, kind: str) -> None:
        """What a rank keeps there under its pid."""
        if self._path is not None:
            (_SHM / f"sgl_shm_{kind}_{os.getpid()}_0").write_bytes(b"\0")

    def unlink(self, pids: frozenset[int]) -> None:
        """In good order: nothing of this tree stays."""
        if self._path is not None:
            self._path.unlink(missing_ok=True)
            for pid in pids:
                for path in _SHM.glob(f"sgl_shm_*_{pid}_0"):
                    path.unlink(missing_ok=True)

    def publish(self, ranks: list[Loads]) -> None:
        self._page[:] = b"".join(_FORMAT.pack(*loads[:-1], *loads.decode_moments) for loads in ranks) + b"\0"

    def begin_step(self) -> None:
        self._page[_IN_STEP] = 1

    @property
    def in_step(self) -> bool:
        """Tell whether a step has begun since the last snapshot. Only the watchdog may know."""
        return bool(self._page[_IN_STEP])

    def read(self) -> list[Loads]:
        return [Loads._make((*values[:-6], values[-6:])) for values in _FORMAT.iter_unpack(self._page[:_IN_STEP])]
