"""Journals committed tokens to etcd, so that another gateway can take a stream over.

    prompts/<id>                 written once, at admission
    tokens/<id>/<term>/<n>       ids from position n; the last segment grows until it is full

Nothing runs per token, except in sync mode. A timer writes the streams that have grown, four times a second by default
and less often when there are many, to bound the write rate. Segment keys include the term, so an old owner's never mix
with its successor's. Above a share of etcd's quota no new request is journalled. An ended request's keys are deleted
after the resume window, or expire with their lease.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict, deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass

import structlog

from infctl.domain.errors import StoreError
from infctl.domain.ids import request_of
from infctl.ports.store import Delete, Store
from infctl.store.codec import encode
from infctl.store.keys import Keys
from infctl.store.stream_records import ListedSegment, PromptRecord, SegmentRecord
from infctl_daemon.gateway.journal.space import SpaceGuard
from infctl_daemon.gateway.journal.writer import JournalWriter
from infctl_daemon.gateway.request.options import JournalMode
from infctl_daemon.gateway.streams.fence import Fence
from infctl_daemon.gateway.streams.registry import StreamObserver
from infctl_daemon.gateway.streams.stream import Stream

SEGMENT = 128  # ids; the average write carries half as many
LARGE = 8192  # bytes; log probabilities fill a segment earlier
FENCED = 4  # one write in this many checks ownership
FLUSH_BATCH = 250  # streams per loop iteration: more delay frames, fewer need more transactions
WRITES_PER_SECOND = 1000  # etcd takes about 50,000 from all gateways, and stores each until compaction
SYNC_TIMEOUT = 30.0  # seconds that a finished sync stream waits for its last write
SWEEP = 50  # requests deleted per transaction, two deletes each
log = structlog.get_logger()


@dataclass(frozen=True, slots=True)
class JournalSettings:
    """`mode` is the default for resumable requests. `quota` and `compact` are for the `SpaceGuard`."""

    mode: JournalMode = JournalMode.INTERVAL
    interval: float = 0.25
    quota: int = 2 << 30
    compact: str = "auto"


@dataclass(slots=True, eq=False)
class _Cursor:
    """A stream's last segment is at `key` and begins at token `start`; `upto` tokens are queued for writing."""

    stream: Stream
    sync: bool
    start: int = 0
    upto: int = 0
    key: str = ""
    writes: int = 0


class TokenLog(StreamObserver):
    """Journals each stream from `open` until it ends. `run` must be running."""

    def __init__(
        self, store: Store, journal: JournalWriter, keys: Keys, lease: Callable[[], int], settings: JournalSettings
    ) -> None:
        self.settings = settings
        self.space = SpaceGuard(store, keys, settings.quota, settings.compact)
        self._store = store
        self._journal = journal
        self._keys = keys
        self._lease = lease
        self._cursors: dict[str, _Cursor] = {}
        self._open: dict[str, int] = defaultdict(int)  # running streams, by request
        self._ended: dict[str, list[Fence]] = {}  # ended streams of running requests
        self._expiring: deque[tuple[float, str, list[Fence]]] = deque()
        self._now = asyncio.get_running_loop().time

    @property
    def full(self) -> bool:
        """Whether etcd is too full for new requests to be journalled."""
        return self.space.full

    @property
    def streams(self) -> list[Stream]:
        """The streams that another gateway could take over."""
        return [cursor.stream for cursor in self._cursors.values()]

    def open(self, streams: Sequence[Stream], prompt: Callable[[], PromptRecord], *, sync: bool) -> None:
        """Start journalling a request. Its stream records must be queued first, so that no prompt is orphaned."""
        self.write_prompt(streams[0], prompt, soon=sync or streams[0].needs_prompt_write)
        for stream in streams:
            self.follow(stream, sync=sync, written=0)  # it may already have tokens

    def write_prompt(self, lead: Stream, prompt: Callable[[], PromptRecord], *, soon: bool) -> None:
        def value() -> bytes:
            return encode(prompt())

        # encode lazily, except during an outage: encoded ids take a sixth of the memory
        made = value if self._journal.available else value()
        self._journal.put(self._keys.prompt(lead.id), made, self._lease, lead.fence, soon=soon)

    def follow(self, stream: Stream, *, sync: bool, written: int | None = None) -> None:
        """Journal from token number `written` on; by default, its current tokens are already stored."""
        count = len(stream.tokens) if written is None else written
        cursor = self._cursors[stream.id] = _Cursor(stream, sync, start=count, upto=count)
        self._open[_request(stream)] += 1
        if sync:
            stream.held(lambda: self._write(cursor))

    def ended(self, stream: Stream, window: float) -> None:
        """Queue the last tokens ahead of the final record.

        The keys are deleted `window` seconds after the request's last stream ends, since a takeover needs them all.
        """
        cursor = self._close(stream)
        if cursor is not None:
            self._write(cursor, soon=False)  # goes out with the final record
            request = _request(stream)
            self._ended.setdefault(request, []).append(stream.fence)
            if request not in self._open:
                self._expiring.append((self._now() + window, request, self._ended.pop(request)))
            if (buffer := stream.buffer) is not None and buffer.ending:
                asyncio.get_running_loop().call_later(SYNC_TIMEOUT, buffer.expire)

    def closed(self, stream: Stream) -> None:
        """Stop journalling a stream that has ended or changed owner."""
        if self._close(stream) is not None and (request := _request(stream)) not in self._open:
            self._ended.pop(request, None)  # its keys are left to the new owner or their lease

    def _close(self, stream: Stream) -> _Cursor | None:
        cursor = self._cursors.pop(stream.id, None)
        if cursor is not None:
            request = _request(stream)
            self._open[request] -= 1
            if not self._open[request]:
                del self._open[request]
        return cursor

    def upto(self, stream: Stream) -> int | None:
        """Return how many tokens were queued for writing, or None if it is not being journalled."""
        cursor = self._cursors.get(stream.id)
        return None if cursor is None else cursor.upto

    def flush(self, some: Sequence[_Cursor] | None = None) -> None:
        """Queue the new tokens of all streams, or of those in `some` that are still open."""
        for cursor in list(self._cursors.values()) if some is None else some:
            if cursor.upto != len(cursor.stream.tokens) and self._cursors.get(cursor.stream.id) is cursor:
                self._write(cursor)

    async def run(self) -> None:
        pause = self.settings.interval
        due = self._now() + pause
        waiting: list[_Cursor] = []  # not yet flushed in this pass
        while True:
            await asyncio.sleep(due - self._now())
            began = self._now()
            if not waiting:
                waiting = list(self._cursors.values())
                turns = max(1, -(-len(waiting) // FLUSH_BATCH))
                pause = max(self.settings.interval, len(waiting) / WRITES_PER_SECOND) / turns
            due = began + pause
            self.flush(waiting[:FLUSH_BATCH])
            del waiting[:FLUSH_BATCH]
            if self._expiring and self._expiring[0][0] <= began:
                await self._sweep(began)

    def _write(self, cursor: _Cursor, *, soon: bool = True) -> None:
        stream = cursor.stream
        count = len(stream.tokens)
        if count == cursor.upto or stream.fence.gone:
            return
        cursor.upto = count
        cursor.writes += 1
        if not cursor.key:
            cursor.key = self._keys.segment(stream.id, stream.state.epoch.term, cursor.start)
        value = encode(_segment(stream, cursor.start, count))
        if cursor.sync and (buffer := stream.buffer) is not None:
            self._journal.put(cursor.key, value, self._lease, stream.fence, lambda: buffer.release(count))
        else:
            # the term already separates it from a successor's; the comparison only detects one
            self._journal.put(
                cursor.key, value, self._lease, stream.fence, fenced=not cursor.writes % FENCED, soon=soon
            )
        if count - cursor.start >= SEGMENT or len(value) > LARGE:
            cursor.start, cursor.key = count, ""

    async def _sweep(self, now: float) -> None:
        """Delete the keys of expired requests. If that fails, they expire with their lease."""
        over: list[str] = []
        while self._expiring and self._expiring[0][0] <= now and len(over) < SWEEP:
            _, request, fences = self._expiring.popleft()
            if not any(fence.gone for fence in fences):
                over.append(request)
        places = (self._keys.prompt, self._keys.request_tokens)
        gone = [Delete(place(request), prefix=True) for place in places for request in over]
        if not gone:
            return
        try:
            await self._store.txn([], gone)
        except StoreError as error:
            log.debug("journal.left_to_its_lease", requests=len(over), why=error.message)


def _request(stream: Stream) -> str:
    return request_of(stream.id) or stream.id


def _segment(stream: Stream, start: int, end: int) -> SegmentRecord:
    ids, known = stream.tokens[start:end], stream.job.logprobs
    deltas = stream.job.deltas[start:end]
    if known is None:
        return ListedSegment(start=start, ids=ids, deltas=deltas) if deltas else SegmentRecord(start=start, ids=ids)
    about_prompt = {} if start else known.prompt
    return ListedSegment(
        start=start, ids=ids, logprobs=known.between(start, end), about_prompt=about_prompt, deltas=deltas
    )
