"""Tells from an engine's log and processes whether its load advances.

The ranks' own CPU time is no sign of progress, because a rank that waits in NCCL spins. Neither is a growing log.
"""

import contextlib
import re
from collections.abc import Iterable
from pathlib import Path

import psutil

from infctl_daemon.proc import log_tail

MIN_BYTES = 64 * 2**20  # of new reads or memory; an engine that only answers probes stays below it
MAX_MESSAGES = 10_000
# Kernels are compiled by child processes whose output is captured.
_COMPILERS = frozenset({"cicc", "ptxas", "cudafe++", "cc1", "cc1plus", "clang", "clang++"})
_BAR_POSITION = re.compile(rb"\| *(\d+)/\d+ \[")  # tqdm's, as in "DeepGEMM warmup:  2%|▏  | 312/16384 [00:21<18:02]"
_WORD = re.compile(rb"\b[A-Za-z_]+\b")


class LoadProgress:
    """Remembers what one launch has done so far on this host."""

    def __init__(self, log: Path) -> None:
        self._log = log
        self._log_offset = 0
        self._positions: dict[int, bytes] = {}  # by hash of a message; empty unless it is a progress bar
        self._read_bytes = 0
        self._resident_bytes = 0
        self._compilers: set[tuple[int, float]] = set()  # pid and CPU seconds

    def has_advanced(self, pids: Iterable[int]) -> bool:
        """Check for progress since the last call. Blocking."""
        has_logged = self._has_new_message()
        has_worked = self._has_new_work(pids)
        return has_logged or has_worked

    def _has_new_message(self) -> bool:
        """Look for a progress bar that has moved, or a line that differs from all before in more than its numbers."""
        try:
            text, self._log_offset = log_tail.read_from(self._log, self._log_offset, log_tail.MAX_BYTES)
        except OSError:
            return False
        positions = {}
        for line in filter(None, text.splitlines()):
            bar = _BAR_POSITION.search(line)
            message = line[: bar.start()] if bar else line
            positions[hash(tuple(_WORD.findall(message)))] = bar[1] if bar else b""
        is_new = not positions.items() <= self._positions.items()
        if len(self._positions) > MAX_MESSAGES:
            self._positions.clear()
        self._positions.update(positions)
        return is_new

    def _has_new_work(self, pids: Iterable[int]) -> bool:
        """Look for a compiler that runs, reads from storage, or more memory than ever, which includes mapped files."""
        read_bytes = resident_bytes = 0
        compilers = set()
        for pid in pids:
            with contextlib.suppress(psutil.Error, OSError):
                process = psutil.Process(pid)
                if process.name() in _COMPILERS:
                    compilers.add((pid, process.cpu_times().user))
                resident_bytes += process.memory_info().rss
                if hasattr(process, "io_counters"):  # not on a kernel without I/O accounting
                    read_bytes += process.io_counters().read_bytes
        has_worked = not compilers <= self._compilers
        self._compilers = compilers
        if read_bytes >= self._read_bytes + MIN_BYTES:
            self._read_bytes = read_bytes
            has_worked = True
        if resident_bytes >= self._resident_bytes + MIN_BYTES:
            self._resident_bytes = resident_bytes
            has_worked = True
        return has_worked
