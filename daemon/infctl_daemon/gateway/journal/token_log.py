"""Journals committed tokens to etcd, so that another gateway can take a stream over.

    prompts/<id>                 written at admission
    tokens/<id>/<term>/<n>       ids from position n; the last segment grows until it is full

Nothing runs per token, except in sync mode. A timer writes the streams that have grown, four times a second by default
and less often when there are many, to bound the write rate. Segment keys include the term, so an old owner's never mix
with its successor's. A stream's journal pauses while the budget is overdrawn. An ended request's keys are deleted
after the resume window, or expire with their lease.
"""

import asyncio
import math
import time
from collections import defaultdict, deque
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial

import structlog

from infctl.domain.errors import StoreError
from infctl.domain.ids import request_of
from infctl.ports.store import Delete, Get, KeyValue
from infctl.store.codec import encode
from infctl.store.records.streams import ListedSegment, PromptRecord, SegmentRecord
from infctl_daemon.gateway.journal.blocks import BlockStore
from infctl_daemon.gateway.journal.budget import KEY_BYTES
from infctl_daemon.gateway.journal.split_record import BLOCK_BYTES, split
from infctl_daemon.gateway.journal.writer import JournalWriter
from infctl_daemon.gateway.request.options import JournalMode
from infctl_daemon.gateway.streams.fence import Fence
from infctl_daemon.gateway.streams.registry import StreamObserver
from infctl_daemon.gateway.streams.stream import Stream

SEGMENT_TOKENS = 128  # ids; the average write carries half as many
SEGMENT_BYTES = 8192  # bytes; log probabilities fill a segment earlier
WRITES_PER_FENCE_CHECK = 4  # one write in this many checks ownership
FLUSH_BATCH = 250  # streams per loop iteration: more delay frames, fewer need more transactions
WRITES_PER_SECOND = 1000  # etcd takes about 50,000 from all gateways, and stores each until compaction
SYNC_TIMEOUT = 120.0  # for the last write of a finished sync stream; as long as a client has to resume it by default
SWEEP_BATCH = 40  # requests deleted per transaction, with three operations each
RETRY_SECONDS = 0.5  # as often as a lost lease is asked for
SETTLE_TIMEOUT = 3.0  # outlasts an etcd election
log = structlog.get_logger()


@dataclass(frozen=True, slots=True)
class JournalSettings:
    """`mode` is the default for resumable requests. `quota` and `compact` are about etcd."""

    mode: JournalMode
    interval: float
    quota: int
    compact: str


@dataclass(slots=True, eq=False)
class _Cursor:
    """A stream's last segment is at `key` and begins at token `start`; `upto` tokens are queued for writing."""

    stream: Stream
    sync: bool
    start: int = 0
    upto: int = 0
    key: str = ""
    writes: int = 0
    size: int = 0  # of the segment as last written
    awaited: tuple[str, list[Fence]] | None = None  # the prompt's key and the records, until they are first stored


class TokenLog(StreamObserver):
    """Journals each stream from `open` until it ends. `run` must be running. `ttl` is that of `lease`."""

    def __init__(
        self,
        blocks: BlockStore,
        journal: JournalWriter,
        lease: Callable[[], int],
        settings: JournalSettings,
        ttl: float,
    ) -> None:
        self.settings = settings
        self.blocks = blocks
        self.budget = blocks.budget
        self._store = blocks.store
        self._journal = journal
        self._keys = blocks.keys
        self._ttl = ttl
        self._prompt_writes: dict[str, asyncio.Task[None]] = {}  # by request, until its blocks are stored
        self._lease = lease
        self._cursors: dict[str, _Cursor] = {}
        self._running_counts: dict[str, int] = defaultdict(int)  # running streams, by request
        self._ended_fences: dict[str, list[Fence]] = {}  # ended streams of running requests
        self._expiring: deque[tuple[float, str, list[Fence]]] = deque()
        self._now = asyncio.get_running_loop().time

    @property
    def streams(self) -> list[Stream]:
        """The streams that another gateway could take over."""
        return [cursor.stream for cursor in self._cursors.values()]

    def open(self, streams: Sequence[Stream], prompt: Callable[[], PromptRecord], *, sync: bool, size: int = 0) -> None:
        """Start journalling a request. Its stream records must be queued first, so that no prompt is orphaned."""
        self.write_prompt(streams[0], prompt, size, soon=sync or streams[0].needs_prompt_write)
        fences = [stream.fence for stream in streams]
        for stream in streams:
            self.follow(stream, sync=sync, written=0)  # it may already have tokens
            self._cursors[stream.id].awaited = (self._keys.prompt(streams[0].id), fences)

    def charge(self, principal: str, size: int) -> None:
        """Count bytes that are written on the journal's lease."""
        self.budget.charge(principal, size, time.time() + self._ttl)

    def write_prompt(self, lead: Stream, prompt: Callable[[], PromptRecord], size: int, *, soon: bool) -> None:
        """Queue the prompt, of about `size` bytes. A large one waits for its blocks."""
        request = _request_id_of(lead)
        principal = lead.caller.principal.name
        lead.fence.data.make_prompt = prompt
        lead.fence.data.prompt_bytes = size
        if earlier := self._prompt_writes.pop(request, None):
            earlier.cancel()
        if size > BLOCK_BYTES:
            # a placeholder, which keeps the prompt ahead of its tokens and makes a drain wait
            self._journal.put(self._keys.prompt(lead.id), b"{}", partial(self._lease_after_blocks, request), lead.fence)
            self.budget.reserve(principal, size)
            task = self._prompt_writes[request] = asyncio.create_task(self._write_blocks(lead, prompt), name="prompt")
            task.add_done_callback(lambda _: self.budget.reserve(principal, -size))
            return

        def encode_prompt() -> bytes:
            encoded = encode(prompt())
            self.charge(principal, len(encoded) + KEY_BYTES)
            return encoded

        # encode lazily, except during an outage: encoded ids take a sixth of the memory
        value = encode_prompt if self._journal.available else encode_prompt()
        self._journal.put(self._keys.prompt(lead.id), value, self._lease, lead.fence, soon=soon)

    def _lease_after_blocks(self, request: str) -> int:
        return 0 if request in self._prompt_writes else self._lease()

    def _lease_after_prompt(self, cursor: _Cursor) -> int:
        """Hold a sync stream's first tokens, which no gateway could continue without the prompt and every record."""
        if cursor.awaited is not None:
            prompt_key, fences = cursor.awaited
            keys = (prompt_key, *(fence.key for fence in fences if not fence.revision))
            if any(map(self._journal.is_queued, keys)):
                return 0
            cursor.awaited = None
        return self._lease()

    async def _write_blocks(self, lead: Stream, prompt: Callable[[], PromptRecord]) -> None:
        """Store a prompt's blocks, then queue its record. Give up once no client can be waiting for that."""
        request = _request_id_of(lead)
        principal = lead.caller.principal.name
        key = self._keys.prompt(lead.id)
        try:
            content = await asyncio.to_thread(lambda: split(prompt(), principal))
            running_at = self._now()
            while self._now() - running_at < SYNC_TIMEOUT:
                try:
                    value = await self.blocks.put(key, PromptRecord, content, self._ttl, started=True)
                except StoreError as error:
                    log.debug("journal.prompt_waits", request_id=request, why=error.message)
                    await asyncio.sleep(RETRY_SECONDS)
                    if request in self._running_counts:
                        running_at = self._now()
                else:
                    self.charge(principal, len(value) + KEY_BYTES)
                    self._journal.put(key, value, self._lease, lead.fence)
                    return
            self._journal.discard(key)  # the placeholder must not replace a prompt that is stored
        finally:
            if self._prompt_writes.get(request) is asyncio.current_task():
                del self._prompt_writes[request]

    async def renew_prompt(self, stored: KeyValue) -> None:
        """Make a prompt's blocks last as long as a record that is written now. Raises StoreError."""
        await self.blocks.renew(stored, self._ttl)

    def follow(self, stream: Stream, *, sync: bool, written: int | None = None) -> None:
        """Journal from token number `written` on; by default, its current tokens are already stored."""
        count = len(stream.tokens) if written is None else written
        cursor = self._cursors[stream.id] = _Cursor(stream, sync, start=count, upto=count)
        self._running_counts[_request_id_of(stream)] += 1
        if sync:
            stream.start_buffering(lambda: self._write(cursor))

    def ended(self, stream: Stream, window: float) -> None:
        """Queue the last tokens ahead of the final record.

        The keys are deleted `window` seconds after the request's last stream ends, since a takeover needs them all.
        """
        cursor = self._close(stream)
        if cursor is not None:
            self._write(cursor, soon=False)  # goes out with the final record
            request = _request_id_of(stream)
            self._ended_fences.setdefault(request, []).append(stream.fence)
            if request not in self._running_counts:
                self._expiring.append((self._now() + window, request, self._ended_fences.pop(request)))
            if (buffer := stream.buffer) is not None and buffer.ending:
                asyncio.get_running_loop().call_later(SYNC_TIMEOUT, buffer.expire)

    def closed(self, stream: Stream) -> None:
        """Stop journalling a stream that has ended or changed owner."""
        if self._close(stream) is not None and (request := _request_id_of(stream)) not in self._running_counts:
            self._ended_fences.pop(request, None)  # its keys are left to the new owner or their lease

    def _close(self, stream: Stream) -> _Cursor | None:
        cursor = self._cursors.pop(stream.id, None)
        if cursor is not None:
            request = _request_id_of(stream)
            self._running_counts[request] -= 1
            if not self._running_counts[request]:
                del self._running_counts[request]
        return cursor

    def upto(self, stream: Stream) -> int | None:
        """Return how many tokens were queued for writing, or None if it is not being journalled."""
        cursor = self._cursors.get(stream.id)
        return None if cursor is None else cursor.upto

    def flush(self, cursors: Sequence[_Cursor] | None = None) -> None:
        """Queue the new tokens of all streams, or of those in `cursors` that are still open."""
        for cursor in list(self._cursors.values()) if cursors is None else cursors:
            if cursor.upto != len(cursor.stream.tokens) and self._cursors.get(cursor.stream.id) is cursor:
                self._write(cursor)

    async def run(self) -> None:
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._flush_periodically())
            while True:
                await asyncio.sleep(self.settings.interval)
                while self._expiring and self._expiring[0][0] <= self._now():
                    await self._sweep(self._now())

    async def _flush_periodically(self) -> None:
        pause = self.settings.interval
        due_at = self._now() + pause
        waiting: list[_Cursor] = []  # not yet flushed in this pass
        while True:
            await asyncio.sleep(due_at - self._now())
            started_at = self._now()
            if not waiting:
                waiting = list(self._cursors.values())
                batch_count = max(1, math.ceil(len(waiting) / FLUSH_BATCH))
                pause = max(self.settings.interval, len(waiting) / WRITES_PER_SECOND) / batch_count
            due_at = started_at + pause
            self.flush(waiting[:FLUSH_BATCH])
            del waiting[:FLUSH_BATCH]

    def _write(self, cursor: _Cursor, *, soon: bool = True) -> None:
        stream = cursor.stream
        principal = stream.caller.principal.name
        while (
            cursor.upto != len(stream.tokens)
            and not stream.fence.gone
            and self.budget.has_room(principal, started=True)
        ):
            self._write_segment(cursor, min(len(stream.tokens), cursor.upto + 2 * SEGMENT_TOKENS), soon=soon)

    def _write_segment(self, cursor: _Cursor, count: int, *, soon: bool) -> None:
        stream = cursor.stream
        cursor.upto = count
        cursor.writes += 1
        if not cursor.key:
            cursor.key = self._keys.segment(stream.id, stream.state.epoch.term, cursor.start)
            stream.fence.data.segment_starts.append(cursor.start)
        value = encode(_make_segment(stream, cursor.start, count))
        self.budget.charge_history(stream.caller.principal.name, cursor.size)
        self.charge(stream.caller.principal.name, len(value) + KEY_BYTES - cursor.size)
        cursor.size = len(value) + KEY_BYTES
        if cursor.sync and (buffer := stream.buffer) is not None:
            lease = partial(self._lease_after_prompt, cursor)
            self._journal.put(cursor.key, value, lease, stream.fence, lambda: buffer.release(count))
        else:
            # the term already separates it from a successor's; the comparison only detects one
            checks_fence = cursor.writes % WRITES_PER_FENCE_CHECK == 0
            self._journal.put(cursor.key, value, self._lease, stream.fence, fenced=checks_fence, soon=soon)
        if count - cursor.start >= SEGMENT_TOKENS or len(value) > SEGMENT_BYTES:
            cursor.start = count
            cursor.key = ""
            cursor.size = 0

    def rewrite_tokens(self, stream: Stream) -> Iterator[int]:
        """Queue a stream's segments again, and yield the size of each.

        They keep their bounds, because a reader would cut the output at the end of a shorter one that is left over.
        """
        starts = stream.fence.data.segment_starts
        for index, start in enumerate(starts):  # the list grows while the caller waits
            cursor = self._cursors.get(stream.id)
            end = len(stream.tokens) if cursor is None else cursor.upto
            if index + 1 < len(starts):
                end = starts[index + 1]
            key = self._keys.segment(stream.id, stream.state.epoch.term, start)
            if not self._journal.is_queued(key):
                value = encode(_make_segment(stream, start, end))
                self.charge(stream.caller.principal.name, len(value) + KEY_BYTES)
                self._journal.put(key, value, self._lease, stream.fence)
                yield len(value)

    async def wait_for_blocks(self, request: str) -> None:
        """Wait briefly until the blocks of the request's prompt are stored."""
        if task := self._prompt_writes.get(request):
            await asyncio.wait([task], timeout=SETTLE_TIMEOUT)

    async def _sweep(self, now: float) -> None:
        """Delete the keys of expired requests. If that fails, they expire with their lease."""
        expired: list[str] = []
        while self._expiring and self._expiring[0][0] <= now and len(expired) < SWEEP_BATCH:
            _, request, fences = self._expiring.popleft()
            if not any(fence.gone for fence in fences):
                expired.append(request)
        try:
            if expired:
                await self.erase(expired)
        except StoreError as error:
            log.debug("journal.left_to_its_lease", requests=len(expired), why=error.message)

    async def settle(self, request: str) -> None:
        """Wait briefly until the request's queued writes are done."""
        await self._journal.wait_until_written(request, SETTLE_TIMEOUT)

    async def erase(self, requests: Sequence[str]) -> None:
        """Delete the prompts and tokens of ended requests. Raises StoreError."""
        reads = [Get(self._keys.prompt(request), prefix=True) for request in requests]
        prefix_makers = (self._keys.prompt, self._keys.request_tokens)
        deletes = [Delete(prefix_of(request), prefix=True) for prefix_of in prefix_makers for request in requests]
        prompt_reads = (await self._store.txn([], [*reads, *deletes])).gets
        await asyncio.gather(*(self.blocks.release(prompt.key, prompt.value) for kvs in prompt_reads for prompt in kvs))


def _request_id_of(stream: Stream) -> str:
    return request_of(stream.id) or stream.id


def _make_segment(stream: Stream, start: int, end: int) -> SegmentRecord:
    ids = stream.tokens[start:end]
    logprobs = stream.job.logprobs
    deltas = stream.job.deltas[start:end]
    if logprobs is None:
        return ListedSegment(start=start, ids=ids, deltas=deltas) if deltas else SegmentRecord(start=start, ids=ids)
    about_prompt = {} if start else logprobs.prompt
    return ListedSegment(
        start=start, ids=ids, logprobs=logprobs.between(start, end), about_prompt=about_prompt, deltas=deltas
    )
