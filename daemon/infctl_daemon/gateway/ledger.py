"""The committed tokens of streams in the store, so that another gateway can go on with them.

    prompts/<id>                 once, at admission
    tokens/<id>/<term>/<n>       ids from a number on; the last one grows until it is full, then the next one begins

Kept true: a token costs nothing here. A clock asks which streams have grown, four times a second while they are few;
of many each is asked less often, so that a gateway never writes more than its share. Only for a client that wants every
token in the store before it is shown is one written at once. An old owner's segments carry its own term, so they never
mix with its successor's. The store's space is bounded: past a share of its quota nothing new is journalled, and what
belongs to an answer that has ended goes after the resume window (or with its lease).
"""

from __future__ import annotations

import asyncio
from collections import defaultdict, deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass

import structlog

from infctl.domain.errors import Compacted, StoreError
from infctl.domain.ids import request_of
from infctl.ports.store import Delete, Store
from infctl.store.codec import encode
from infctl.store.keys import Keys
from infctl.store.stream_records import ListedSegment, PromptRecord, SegmentRecord
from infctl_daemon.gateway.fence import Fence
from infctl_daemon.gateway.journal import Journal
from infctl_daemon.gateway.stream import Stream
from infctl_daemon.gateway.wishes import JournalMode

SEGMENT = 128  # ids; a write carries half of it on average
LARGE = 8192  # bytes: with log probabilities a segment is full earlier
SHARE = 0.6  # of the store's quota
FENCED = 4  # one write in so many asks whether the stream is still ours
TOGETHER = 250  # streams in a turn: frames wait meanwhile, but each transaction has its price
WRITES = 1000  # a second: etcd takes some 50,000 from all gateways, and keeps each of them until it is compacted
CROWDED = 0.25  # of the quota: from here on old revisions of what grew are not left to the store's own clock
HISTORY = 60.0  # seconds that watchers may be behind all the same
LOOK_EVERY = 10.0
PATIENCE = 30.0  # an answer that is complete waits no longer for the store to have all of it
SWEEP = 50  # requests whose keys go in one transaction, two deletes each
log = structlog.get_logger()


@dataclass(frozen=True, slots=True)
class JournalSettings:
    """`mode` is that of requests that asked for resume and said nothing else. `quota` in bytes, as etcd has it."""

    mode: JournalMode = JournalMode.INTERVAL
    interval: float = 0.25
    quota: int = 2 << 30


@dataclass(slots=True, eq=False)
class _Book:
    """One stream's: the last segment is at `key` and begins at token `start`; `upto` were handed over for writing."""

    stream: Stream
    sync: bool
    start: int = 0
    upto: int = 0
    key: str = ""
    writes: int = 0


class Ledger:
    """`open` a stream, and it is written until it ends; `run` until cancelled."""

    def __init__(
        self, store: Store, journal: Journal, keys: Keys, lease: Callable[[], int], settings: JournalSettings
    ) -> None:
        self.settings = settings
        self.full = False
        self._store = store
        self._journal = journal
        self._keys = keys
        self._lease = lease
        self._books: dict[str, _Book] = {}
        self._open: dict[str, int] = defaultdict(int)  # answers that run, by request
        self._ended: dict[str, list[Fence]] = {}  # of requests that run: their answers that do not
        self._over: deque[tuple[float, str, list[Fence]]] = deque()
        self._history: deque[tuple[float, int]] = deque(maxlen=round(HISTORY / LOOK_EVERY) + 1)
        self._now = asyncio.get_running_loop().time

    @property
    def streams(self) -> list[Stream]:
        """Those that another gateway could take over."""
        return [book.stream for book in self._books.values()]

    def open(self, streams: Sequence[Stream], prompt: Callable[[], PromptRecord], *, sync: bool) -> None:
        """All answers of a request. Behind the streams' own records, so that a prompt never stands alone."""
        self.write_prompt(streams[0], prompt, soon=sync or streams[0].wanted_elsewhere)
        for stream in streams:
            self.follow(stream, sync=sync, written=0)  # its first tokens may have come already

    def write_prompt(self, lead: Stream, prompt: Callable[[], PromptRecord], *, soon: bool) -> None:
        def value() -> bytes:
            return encode(prompt())

        # made when it is sent, unless that may be long: ids take a sixth of the room then
        made = value if self._journal.available else value()
        self._journal.put(self._keys.prompt(lead.id), made, self._lease, lead.fence, soon=soon)

    def follow(self, stream: Stream, *, sync: bool, written: int | None = None) -> None:
        """Write from token number `written` on; by default what it has is there already."""
        count = len(stream.tokens) if written is None else written
        book = self._books[stream.id] = _Book(stream, sync, start=count, upto=count)
        self._open[_request(stream)] += 1
        if sync:
            stream.held(lambda: self._write(book))

    def ended(self, stream: Stream, window: float) -> None:
        """The last tokens go out before the record of the end does; all of it goes `window` seconds after the end of
        the request's last answer: whoever takes that one over needs the others, too.
        """
        book = self._close(stream)
        if book is not None:
            self._write(book, soon=False)  # with that record
            request = _request(stream)
            self._ended.setdefault(request, []).append(stream.fence)
            if request not in self._open:
                self._over.append((self._now() + window, request, self._ended.pop(request)))
            if (hold := stream.hold) is not None and hold.ending:
                asyncio.get_running_loop().call_later(PATIENCE, hold.give_up)

    def forget(self, stream: Stream) -> None:
        """It is somebody else's, or over."""
        if self._close(stream) is not None and (request := _request(stream)) not in self._open:
            self._ended.pop(request, None)  # left to whoever has it, or to its lease

    def _close(self, stream: Stream) -> _Book | None:
        book = self._books.pop(stream.id, None)
        if book is not None:
            request = _request(stream)
            self._open[request] -= 1
            if not self._open[request]:
                del self._open[request]
        return book

    def upto(self, stream: Stream) -> int | None:
        """How many of its tokens were handed over for writing; None: it is not journalled, or has ended."""
        book = self._books.get(stream.id)
        return None if book is None else book.upto

    def flush(self, some: Sequence[_Book] | None = None) -> None:
        """Hand over what has come since the last time, of all streams or of `some` that may have ended meanwhile."""
        for book in list(self._books.values()) if some is None else some:
            if book.upto != len(book.stream.tokens) and self._books.get(book.stream.id) is book:
                self._write(book)

    async def run(self) -> None:
        looked, pause = 0.0, self.settings.interval
        due = self._now() + pause
        waiting: list[_Book] = []  # for their turn in this round
        while True:
            await asyncio.sleep(due - self._now())
            began = self._now()
            await self._journal.lull.wait()
            if not waiting:
                waiting = list(self._books.values())
                turns = max(1, -(-len(waiting) // TOGETHER))
                pause = max(self.settings.interval, len(waiting) / WRITES) / turns
            due = began + pause
            self.flush(waiting[:TOGETHER])
            del waiting[:TOGETHER]
            if (now := self._now()) >= looked + LOOK_EVERY:
                looked = now
                await self._look()
            if self._over and self._over[0][0] <= now:
                await self._sweep(now)

    def _write(self, book: _Book, *, soon: bool = True) -> None:
        stream = book.stream
        count = len(stream.tokens)
        if count == book.upto or stream.fence.gone:
            return
        book.upto = count
        book.writes += 1
        if not book.key:
            book.key = self._keys.segment(stream.id, stream.state.epoch.term, book.start)
        value = encode(_segment(stream, book.start, count))
        if book.sync and (hold := stream.hold) is not None:
            self._journal.put(book.key, value, self._lease, stream.fence, lambda: hold.release(count))
        else:
            # its own term keeps it apart from a successor's: the comparison is only how we learn of one
            self._journal.put(book.key, value, self._lease, stream.fence, asks=not book.writes % FENCED, soon=soon)
        if count - book.start >= SEGMENT or len(value) > LARGE:
            book.start, book.key = count, ""

    async def _look(self) -> None:
        """How full the store is, and room made in time. One that does not say keeps what was known."""
        try:
            status = await self._store.status(timeout=2.0)
            self._history.append((self._now(), status.revision))
            if status.db_size_in_use > CROWDED * self.settings.quota and self._history[0][0] <= self._now() - HISTORY:
                await self._store.compact(self._history[0][1])
        except Compacted:
            pass  # by another gateway
        except StoreError:
            return
        full = status.db_size_in_use > SHARE * self.settings.quota
        if full != self.full:
            log.warning("journal.space", full=full, in_use=status.db_size_in_use, quota=self.settings.quota)
        self.full = full

    async def _sweep(self, now: float) -> None:
        """Where the store does not answer, the keys go with their lease."""
        over: list[str] = []
        while self._over and self._over[0][0] <= now and len(over) < SWEEP:
            _, request, fences = self._over.popleft()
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
    if known is None:
        return SegmentRecord(start=start, ids=ids)
    about_prompt = {} if start else known.prompt
    return ListedSegment(start=start, ids=ids, logprobs=known.between(start, end), about_prompt=about_prompt)
