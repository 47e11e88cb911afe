"""One rank's access to the KV store: lookups, loads and saves that never raise and never outlast their deadline.

All file I/O runs in threads of its own. A read fills a private buffer, and a write that is given up is not published,
so an operation that ends late touches nothing of the engine's. Any failure is a miss (R9).
"""

from __future__ import annotations

import contextlib
import json
import logging
import math
import os
import threading
import time
from collections import Counter, deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from concurrent import futures
from dataclasses import dataclass
from functools import partial
from itertools import cycle
from pathlib import Path
from typing import Any, NoReturn, Protocol, TypeVar

from infctl_engine import kv_blocks as blocks
from infctl_engine.cost_curve import CostCurve
from infctl_engine.publish_times import PublishTimes

log = logging.getLogger("infctl")
T = TypeVar("T")

COUNTS = "infctl-kv-counts"  # in the launch's temporary directory: one file per rank, for the daemon
PUBLISHED = "infctl-kv-published"  # likewise
# Seconds without the store after it was too slow; each new try may delay a request, but the cause often passes.
PAUSE = 30.0
_PROTECT_SECONDS = 60.0  # outlasts a crash until the replay
_THREADS = 4
_WRITE_TIMEOUTS = 10  # no request waits for a write


@dataclass(frozen=True)
class Settings:
    """What the daemon tells an engine. `size` is in bytes; with 0, the last sweep's limit applies.

    The engine has so many `replicas` or attention ranks, which all write.
    """

    folder: str
    identity: str
    launch: str
    size: int
    timeout: float
    replicas: int = 1


class BlockFiles(Protocol):
    """Reads and writes the file of one block, as `kv_blocks` does."""

    def read(self, copy: Path, buffer: memoryview) -> memoryview: ...

    def write(
        self, folder: Path, record: Path, launch: str, parent: str, data: memoryview, wanted: Callable[[], bool]
    ) -> bool: ...


class _Slow(Exception):
    pass


class _Full(Exception):
    pass


def _raise_full() -> NoReturn:
    raise _Full("the size limit is reached, or its file system is nearly full")


class _Threads:
    """Runs I/O with a deadline. After a missed one it takes no work for a while, nor while a thread is stuck."""

    def __init__(self, timeout: float) -> None:
        self._timeout = timeout
        self._pool = futures.ThreadPoolExecutor(_THREADS, "infctl-kv")
        self._stuck: list[futures.Future[Any]] = []
        self._paused_until = 0.0

    @property
    def paused(self) -> bool:
        return time.monotonic() < self._paused_until or not all(future.done() for future in self._stuck)

    def pause(self) -> None:
        self._paused_until = time.monotonic() + PAUSE

    def run(self, jobs: Iterator[Callable[[], T]]) -> Iterator[T]:
        """Yield the jobs' results in order. Raises _Slow, or what a job raises.

        Job n + _THREADS starts only when the caller is done with result n.
        """
        running: deque[futures.Future[T]] = deque()
        try:
            while True:
                while len(running) < _THREADS and (job := next(jobs, None)):
                    running.append(self._pool.submit(job))
                if not running:
                    return
                if not futures.wait([running[0]], self._timeout).done:
                    self._stuck = list(running)
                    self.pause()
                    raise _Slow(f"no answer within {self._timeout:g} s")
                yield running.popleft().result()
        finally:
            for future in running:
                future.cancel()

    def call(self, job: Callable[[], T]) -> T:
        return next(self.run(iter([job])))


class Tier:
    """`prefill_cost` is what the engine would need to compute instead. So many ranks of its replica are `writers`.

    Methods take the `tokens` of one block for the metrics. A rank that is not the `first` of its replica counts none.
    Loads are timed by `load_clock`.
    """

    def __init__(
        self,
        settings: Settings,
        prefill_cost: CostCurve,
        *,
        first: bool = True,
        writers: int = 1,
        files: BlockFiles = blocks,
        load_clock: Callable[[], float] = lambda: time.monotonic(),
    ) -> None:
        self._files = files
        self._load_clock = load_clock
        self._settings = settings
        self._folder = Path(settings.folder)
        self._prefill_cost = prefill_cost
        self._writers = writers * settings.replicas
        self._saved_seconds = 0.0  # by recent loads, compared with computing; they come in small batches
        self._is_first_rank = first
        self._reads = _Threads(settings.timeout)
        self._writes = _Threads(settings.timeout * _WRITE_TIMEOUTS)
        self._protector = futures.ThreadPoolExecutor(1, "infctl-kv")
        self._protecting: futures.Future[None] | None = None
        self._swept_at = self._written = 0.0  # the last sweep seen, and the bytes written since
        self._logged_at = -math.inf
        self._lock = threading.Lock()
        self.counts: Counter[str] = Counter()
        self.times = PublishTimes()

    def present(self, keys: Sequence[str], *, prefix: bool = True) -> list[bool]:
        """Check which blocks are published. With `prefix`, all after the first missing one count as missing."""
        presence: list[bool] = []
        if not self._reads.paused:
            with self._count_failures():
                self._reads.call(partial(blocks.check_private, self._folder))
                for copies in self._reads.run(partial(blocks.copies, self._record_path(key)) for key in keys):
                    if prefix and not copies:
                        break
                    presence.append(bool(copies))
        return presence + [False] * (len(keys) - len(presence))

    def load(
        self, keys: Sequence[str], size: int, tokens: int, use: Callable[[int, memoryview], None], depth: int = 0
    ) -> int:
        """Call `use` with the index and KV of each leading block that is intact, and return their number.

        `use` must copy the KV. The first block follows `depth` tokens. Loading stops once computing would have been
        faster, but a hiccup may use up what earlier loads have saved.
        """
        loaded = 0
        began = self._load_clock()
        middle = depth + len(keys) * tokens / 2
        cost = self._prefill_cost
        block_seconds = tokens * cost.seconds_per_token(middle) * cost.guess_slowdown(middle)
        slack = self._settings.timeout / 4 + self._saved_seconds
        if not self._reads.paused:
            with self._count_failures():
                self._reads.call(partial(blocks.check_private, self._folder))
                # One for each read in flight. They belong to this call, so a late read cannot reach another's KV.
                buffers = cycle(memoryview(bytearray(size)) for _ in range(_THREADS))
                for data in self._reads.run(partial(self._read, key, next(buffers)) for key in keys):
                    if data is None:
                        break
                    use(loaded, data)
                    loaded += 1
                    if block_seconds and self._load_clock() - began > slack + max(loaded, _THREADS) * block_seconds:
                        self._reads.pause()
                        raise _Slow("loading is slower than computing")
        if block_seconds:
            saved = self._saved_seconds + loaded * block_seconds - (self._load_clock() - began)
            self._saved_seconds = 0.0 if self._reads.paused else min(saved, self._settings.timeout)
        if not self._is_first_rank:
            tokens = 0
        self._count(reused=loaded * tokens, recomputed=(len(keys) - loaded) * tokens)
        self._report(COUNTS, self.counts)
        return loaded

    def save(
        self,
        keys: Sequence[str],
        after: str | None,
        tokens: int,
        data: Callable[[int], memoryview],
        *,
        needs_parent: bool = False,
    ) -> int:
        """Publish the blocks that follow the key `after`, and return how many leading ones the store now has.

        With `needs_parent`, publish none if the store lacks that key.
        """
        saved = 0
        given_up = threading.Event()

        def jobs(room: float, stored: list[list[Path]], start: int) -> Iterator[Callable[[], bool]]:
            for index in range(start, len(keys)):
                if stored[index]:
                    yield lambda: False
                    continue
                block = data(index)
                # Room is taken here, in order. In the threads, a later block could take the last of it and leave a gap.
                if not self._take_room(block.nbytes + blocks.SEAL_BYTES, room):
                    yield _raise_full
                    return
                parent_key = keys[index - 1] if index else after
                parent = self._record_path(parent_key).name if parent_key else blocks.NO_PARENT
                yield partial(self._write, keys[index], parent, block, given_up)

        if not self._writes.paused:
            with self._count_failures():
                try:
                    room = self._writes.call(self._measure_room)
                    if (
                        needs_parent
                        and after
                        and not self._writes.call(partial(blocks.copies, self._record_path(after)))
                    ):
                        return 0
                    stored = self._writes.call(lambda: [blocks.copies(self._record_path(key)) for key in keys])
                    saved = next((index for index, copies in enumerate(stored) if not copies), len(keys))
                    for written in self._writes.run(jobs(room, stored, saved)):
                        saved += 1
                        self._count(written=tokens if written and self._is_first_rank else 0)
                finally:
                    given_up.set()  # the engine may now reuse the memory that late writes still read
            self._report(COUNTS, self.counts)
            if self.times.published(keys[:saved]) and self._is_first_rank:
                self._report(PUBLISHED, self.times.seconds)
        return saved

    def protect(self, prompts: Iterable[Iterable[str]]) -> None:
        """Have these prompts evicted last for a while. Each lists keys from its end backwards. It does not wait."""
        if self._protecting is None or self._protecting.done():
            self._protecting = self._protector.submit(self._postdate, prompts)

    def _postdate(self, prompts: Iterable[Iterable[str]]) -> None:
        """Date each prompt's last stored block ahead. A sweep counts the blocks before it as used at that time too."""
        used_at = time.time() + _PROTECT_SECONDS
        with self._count_failures():
            blocks.check_private(self._folder)
            for keys in prompts:
                stored = (copy for key in keys for copy in blocks.copies(self._record_path(key)))
                if last_copy := next(stored, None):
                    with contextlib.suppress(FileNotFoundError):
                        os.utime(last_copy, (used_at, used_at))

    def report_unsupported(self, reason: str) -> None:
        """Tell the daemon that this model's KV cannot be stored."""
        log.warning("infctl: the KV store cannot hold this model's KV layout: %s", reason)
        self._count(unsupported=1)
        self._report(COUNTS, self.counts)

    def _record_path(self, key: str) -> Path:
        identity = self._settings.identity
        return blocks.record_of(self._folder, identity, blocks.name_of(identity, key))

    def _read(self, key: str, buffer: memoryview) -> memoryview | None:
        for copy in blocks.copies(self._record_path(key)):
            try:
                data = self._files.read(copy, buffer)
            except FileNotFoundError:
                continue  # evicted just now
            except blocks.BadBlock as bad:
                self._count(**{bad.reason: 1})
                blocks.remove(copy)  # so that the recomputed block replaces it
                continue
            with contextlib.suppress(OSError):
                os.utime(copy)  # eviction goes by last use
            return data
        return None

    def _measure_room(self) -> float:
        """Return how many bytes this rank may write between the last sweep and the next."""
        blocks.check_private(self._folder)
        try:
            usage = json.loads((self._folder / blocks.USAGE).read_bytes())
            swept_at = float(usage["swept_at"])
            used = int(usage["bytes"])
            size = self._settings.size or int(usage["limit"])
        except (FileNotFoundError, ValueError, LookupError, TypeError):
            swept_at = 0.0
            used = 0
            size = self._settings.size
        if swept_at != self._swept_at:
            self._swept_at = swept_at
            self._written = 0
        return min((size - used) / self._writers, self._written + blocks.free_bytes(self._folder) / self._writers)

    def _take_room(self, size: int, room: float) -> bool:
        with self._lock:
            if self._written + size > room:
                return False
            self._written += size
            return True

    def _write(self, key: str, parent: str, data: memoryview, given_up: threading.Event) -> bool:
        record = self._record_path(key)
        launch = self._settings.launch
        is_written = self._files.write(self._folder, record, launch, parent, data, lambda: not given_up.is_set())
        self._count(written_bytes=data.nbytes * is_written)
        return is_written

    @contextlib.contextmanager
    def _count_failures(self) -> Iterator[None]:
        try:
            yield
        except Exception as error:
            if isinstance(error, _Slow):
                reason = "slow"
            elif isinstance(error, _Full):
                reason = "full"
            else:
                reason = "unavailable"
            self._count(**{reason: 1})
            self._report(COUNTS, self.counts)
            if time.monotonic() > self._logged_at + PAUSE:
                self._logged_at = time.monotonic()
                log.warning("infctl: going on without the KV store (%s): %s", reason, error)

    def _count(self, **increments: int) -> None:
        with self._lock:
            self.counts.update(increments)

    def _report(self, name: str, numbers: Mapping[str, float]) -> None:
        """Leave the numbers for the daemon on the local disk, which works when the store does not."""
        if not (temporary := os.environ.get("TMPDIR")):
            return
        with self._lock, contextlib.suppress(OSError):
            file = Path(temporary, name, str(os.getpid()))
            file.parent.mkdir(exist_ok=True)
            file.with_suffix(".new").write_text(json.dumps(numbers))
            file.with_suffix(".new").replace(file.with_suffix(".json"))
