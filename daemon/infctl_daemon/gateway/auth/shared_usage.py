"""Shares each principal's usage among the workers of a gateway, so that a key's limits hold for all of them together.

The usage is in a sparse file in memory, one page for each principal, at an offset that is a hash of its name. The first
page lists the live workers. Invariants: a dead worker holds neither a lock nor a slot, and a stopped one blocks nobody.
"""

import contextlib
import ctypes
import fcntl
import hashlib
import os
import time
from collections.abc import Iterator

import msgspec

from infctl.domain.routing.queues.token_bucket import TokenBucket
from infctl_daemon.gateway.auth.rate_limit import PrincipalUsage

PAGE_BYTES = 4096  # one page of memory
LOCK_SECONDS = 0.05  # a lock is held for microseconds, unless its worker is stopped
_MFD_CLOEXEC = 1


class _UsagePage(msgspec.Struct):
    choices: dict[int, tuple[int, int]] = {}  # running and preparing, by pid
    average: float = 0.0
    requests: TokenBucket | None = None
    tokens: TokenBucket | None = None


class UsageFile:
    def __init__(self, descriptor: int) -> None:
        self.descriptor = descriptor
        self._is_lock_stuck = False

    @classmethod
    def create(cls) -> UsageFile:
        """Some builds of Python, such as conda-forge's, lack `os.memfd_create`. Raises OSError."""
        descriptor = ctypes.CDLL(None, use_errno=True).memfd_create(b"key-usage", _MFD_CLOEXEC)
        if descriptor < 0:
            raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
        return cls(descriptor)

    def set_live(self, pids: list[int]) -> None:
        with self.lock():
            self.write(0, pids)

    @contextlib.contextmanager
    def lock(self) -> Iterator[None]:
        """Go on without the lock if it is stuck: a lost update is better than a pause of every stream."""
        deadline = time.monotonic() + LOCK_SECONDS
        while not (is_locked := self._try_lock()) and not self._is_lock_stuck and time.monotonic() < deadline:
            time.sleep(0.0001)
        self._is_lock_stuck = not is_locked
        try:
            yield
        finally:
            fcntl.lockf(self.descriptor, fcntl.LOCK_UN)

    def _try_lock(self) -> bool:
        try:
            fcntl.lockf(self.descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError:
            return False
        return True

    def read[T](self, page: int, kind: type[T]) -> T:
        try:
            return msgspec.json.decode(
                os.pread(self.descriptor, PAGE_BYTES, page * PAGE_BYTES).partition(b"\n")[0], type=kind
            )
        except msgspec.DecodeError:  # never written
            return kind()

    def write(self, page: int, value: object) -> None:
        os.pwrite(self.descriptor, msgspec.json.encode(value) + b"\n", page * PAGE_BYTES)


class SharedUsage(PrincipalUsage):
    """Outside `update`, the counts are this worker's own. It writes them anew each time, so no error lasts."""

    __slots__ = ("_file", "_page")

    def __init__(self, file: UsageFile, principal: str) -> None:
        super().__init__()
        self._file = file
        self._page = 1 + int.from_bytes(hashlib.blake2b(principal.encode(), digest_size=6).digest())

    @contextlib.contextmanager
    def update(self) -> Iterator[None]:
        with self._file.lock():
            siblings = set(self._file.read(0, list[int])) - {os.getpid()}
            stored = self._file.read(self._page, _UsagePage)
            choices = {pid: counts for pid, counts in stored.choices.items() if pid in siblings}
            running_elsewhere = sum(running for running, _ in choices.values())
            preparing_elsewhere = sum(preparing for _, preparing in choices.values())
            self.running += running_elsewhere
            self.preparing += preparing_elsewhere
            self.average = stored.average
            self.requests = stored.requests
            self.tokens = stored.tokens
            try:
                yield
            finally:
                self.running -= running_elsewhere
                self.preparing -= preparing_elsewhere
                choices[os.getpid()] = (self.running, self.preparing)
                self._file.write(self._page, _UsagePage(choices, self.average, self.requests, self.tokens))
