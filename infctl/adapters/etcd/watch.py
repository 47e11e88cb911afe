"""An etcd watch that survives member failures.

Invariants:
* it resumes after the last event or periodic progress notice, never after a requested progress response, which 3.4.23
  and 3.5.1 send ahead of pending events. The header's revision is used only without a start revision;
* duplicate events are dropped;
* a compaction yields one `Relist`, also at the compaction revision itself, where old servers lose a delete;
* a silent member is left after `PING_S + RESPONSE_TIMEOUT_S`, or sooner if another call found it dead; `Interrupted` is
  yielded once per outage;
* it resumes only if the last delivered change is still in the history.

A separate task reads the stream, so cancelling a reader (a timeout around `anext`) is safe.
"""

import asyncio
import logging
import random
from collections.abc import AsyncIterator, Callable
from enum import Enum
from typing import Any, Protocol

import grpc.aio

from infctl.adapters.etcd.channel import Member, Members
from infctl.adapters.etcd.convert import key_range, range_request, watch_event
from infctl.adapters.etcd.errors import FUTURE_REVISION, REPLACED, another_history, ended_watch
from infctl.adapters.etcd.liveness import Liveness
from infctl.adapters.etcd.messages import message
from infctl.domain.backoff import backoff_delay
from infctl.domain.errors import Compacted, StoreError, StoreUnavailable
from infctl.ports.store import Alive, Events, Interrupted, RangeResult, Relist, WatchEvent, WatchItem

PING_S = 1.5
RESPONSE_TIMEOUT_S = 2.0  # for the answer to a ping, and for a new watch to be created
_MAX_RESPONSE_TIMEOUT_S = 16.0  # a member that is searching a long history answers no ping meanwhile
_PROBE_S = 0.3  # the first pings of a stream, until the view is known to be fresh
_MAX_QUEUED_ITEMS = 16  # items read ahead; beyond that a slow reader applies backpressure
_RETRY_S = (0.05, 0.5)
_FAILOVER_JITTER_S = 0.02  # jitter before trying an untried member
_LIST_TIMEOUT_S = 10.0


_log = logging.getLogger(__name__)


class WatchedStore(Protocol):
    """The part of `EtcdStore` that a watch uses."""

    replacements: int

    @property
    def revision(self) -> int: ...
    @property
    def is_replaced(self) -> bool: ...
    async def call(self, rpc: str, request: Any, timeout: float, *, read: bool) -> Any: ...
    async def range(self, prefix: str, *, timeout: float) -> RangeResult: ...
    def hold(self, error: StoreUnavailable) -> StoreUnavailable: ...
    def check_header(self, member: Member, header: Any) -> None: ...


class Fresh(Enum):
    """Whether this stream has caught up. The response to the first ping may have overtaken a backlog."""

    NO = 0
    ANSWERED = 1
    YES = 2


class EtcdWatch:
    """An async iterator of `WatchItem`; ends only by `aclose()`."""

    def __init__(
        self,
        store: WatchedStore,
        members: Members,
        prefix: str,
        start_revision: int,
        *,
        on_close: Callable[[EtcdWatch], None],
        quiet: bool = False,
    ) -> None:
        self._store = store
        self._members = members
        self._prefix = prefix
        self._next_revision = start_revision
        self._on_close = on_close
        self._quiet = quiet
        self._replacements = store.replacements
        self._items: asyncio.Queue[WatchItem | None] = asyncio.Queue(_MAX_QUEUED_ITEMS)
        self._task: asyncio.Task[None] | None = None
        self._closed = False
        self._interrupted = False
        self._response_timeout = RESPONSE_TIMEOUT_S
        self._last_event: WatchEvent | None = None

    def __aiter__(self) -> EtcdWatch:
        return self

    async def __anext__(self) -> WatchItem:
        if self._closed:
            raise StopAsyncIteration
        if self._task is None:
            self._task = asyncio.create_task(self._run(), name=f"etcd-watch {self._prefix}")
        item = await self._items.get()
        if item is None:
            raise StopAsyncIteration
        return item

    async def aclose(self) -> None:
        if self._closed:
            return
        self._closed = True
        self._on_close(self)
        if self._task is not None:
            self._task.cancel()
            await asyncio.gather(self._task, return_exceptions=True)
        while not self._items.empty():
            self._items.get_nowait()
        self._items.put_nowait(None)  # wakes a reader that waits in another task

    async def _run(self) -> None:
        failures = 0
        while True:
            member = self._members.current
            start_revision = self._next_revision
            level = logging.WARNING
            try:
                await self._check_history()
                member = self._members.current
                await self._follow(member)
            except Compacted:
                if await self._relist():
                    failures = 0
                    continue
                reason = "the history was compacted and the prefix cannot be listed"
            except StoreError as error:
                reason = error.message
                level = logging.ERROR if error.reason == REPLACED else logging.WARNING
            except Exception as error:
                _log.exception("watch of %s: internal error; retrying", self._prefix)
                reason = repr(error)
            self._members.rotate(member)
            failures = 0 if self._next_revision > start_revision else failures + 1
            if not self._interrupted:
                self._interrupted = True
                _log.log(level, "watch of %s is interrupted: %s", self._prefix, reason)
                await self._items.put(Interrupted(reason))
            while self._store.is_replaced:  # noqa: ASYNC110
                await asyncio.sleep(_PROBE_S)
            max_pause = _FAILOVER_JITTER_S if failures < len(self._members) else backoff_delay(failures, *_RETRY_S)
            await asyncio.sleep(random.uniform(0.0, max_pause))

    async def _check_history(self) -> None:
        """Verify that no event since our position was compacted or replaced. Raises Compacted."""
        if self._replacements != self._store.replacements:
            raise Compacted("the database was replaced")
        if self._next_revision <= 1:
            return
        known_revision = self._store.revision
        last = self._last_event
        request = range_request(
            last.key if last else self._prefix or "\0", prefix=False, revision=self._next_revision - 1
        )
        request.keys_only = True
        try:
            response = await self._store.call("Range", request, RESPONSE_TIMEOUT_S, read=True)
        except StoreUnavailable as error:
            if FUTURE_REVISION not in error.message:
                raise
            if self._next_revision - 1 > known_revision:
                return  # the caller chose to start in the future
            request.revision = 0  # a plain read distinguishes a stale response from an old database
            await self._store.call("Range", request, RESPONSE_TIMEOUT_S, read=True)
            raise
        if last is None or _matches_event(response, last):
            return
        self._members.rotate(self._members.current)  # check with another member
        if not _matches_event(await self._store.call("Range", request, RESPONSE_TIMEOUT_S, read=True), last):
            raise self._store.hold(another_history(last.key, last.mod_revision))

    async def _relist(self) -> bool:
        try:
            listing = await self._store.range(self._prefix, timeout=_LIST_TIMEOUT_S)
        except StoreError:
            return False
        self._replacements = self._store.replacements
        self._next_revision = listing.revision + 1
        self._last_event = None
        self._interrupted = False
        await self._items.put(Relist(listing.kvs, listing.revision))
        return True

    async def _follow(self, member: Member) -> None:
        """Read one stream until it fails. Raises StoreError."""
        requests: asyncio.Queue[Any] = asyncio.Queue()
        requests.put_nowait(self._build_create_request())
        await member.prepare(RESPONSE_TIMEOUT_S)
        call = member.stream("Watch", _drain(requests))
        expired_timeouts: list[float] = []

        def request_progress() -> None:
            requests.put_nowait(message("WatchRequest")(progress=message("WatchProgress")()))

        def give_up(timeout: float) -> None:
            expired_timeouts.append(timeout)
            call.cancel()

        liveness = Liveness(RESPONSE_TIMEOUT_S, ping=request_progress, on_timeout=give_up)
        member.probe_callbacks.add(liveness.ping_now)
        created = False
        fresh = Fresh.NO
        try:
            while True:
                try:
                    response = await _read_response(member, call)
                except StoreUnavailable:
                    if not expired_timeouts:
                        raise
                    if created:
                        self._response_timeout = min(self._response_timeout * 2, _MAX_RESPONSE_TIMEOUT_S)
                    raise StoreUnavailable(f"{member.target} did not answer for {expired_timeouts[0]:g} s") from None
                liveness.mark_received()
                member.last_response_at = asyncio.get_running_loop().time()
                if response.created:
                    created = True
                    self._next_revision = self._next_revision or response.header.revision + 1
                fresh = await self._forward_response(member, response, fresh)
                liveness.timeout = self._response_timeout
                if self._quiet:
                    liveness.postponed_until = (
                        (lambda: member.last_response_at + PING_S) if fresh is Fresh.YES else float
                    )
                # the reader's time does not count against the member
                liveness.start_waiting(PING_S if fresh is Fresh.YES else _PROBE_S)
        finally:
            member.probe_callbacks.discard(liveness.ping_now)
            liveness.stop()
            requests.put_nowait(None)
            call.cancel()

    def _build_create_request(self) -> Any:
        key, end = key_range(self._prefix, True)
        create = message("WatchCreate")(
            key=key, range_end=end, start_revision=self._next_revision, progress_notify=True
        )
        return message("WatchRequest")(create=create)

    async def _forward_response(self, member: Member, response: Any, fresh: Fresh) -> Fresh:
        """Forward one response; return whether the watch has caught up with the member."""
        self._store.check_header(member, response.header)
        if self._replacements != self._store.replacements:
            raise Compacted("the database was replaced")
        if response.canceled:
            if response.compact_revision:
                raise Compacted("the watch was compacted", compact_revision=response.compact_revision)
            raise ended_watch(response.cancel_reason)
        events = tuple(watch_event(event) for event in response.events if event.kv.mod_revision >= self._next_revision)
        if events:
            self._next_revision = events[-1].mod_revision + 1
            self._last_event = events[-1]
            self._mark_recovered()
            await self._items.put(Events(events, events[-1].mod_revision))
        if response.events:
            return Fresh.YES if fresh is Fresh.YES else Fresh.NO
        revision = response.header.revision
        if revision < self._next_revision - 1:
            return Fresh.NO  # this member lags behind what we have seen
        if response.created:
            # nothing can be missing only where the member is exactly where we are
            fresh = Fresh.YES if revision == self._next_revision - 1 else Fresh.NO
        elif response.watch_id >= 0:  # a periodic notice, in order behind every event it covers
            self._next_revision = max(self._next_revision, revision + 1)
            fresh = Fresh.YES
        else:
            fresh = Fresh.YES if fresh is not Fresh.NO else Fresh.ANSWERED
        if fresh is Fresh.YES:
            self._mark_recovered()
            if self._items.empty():
                await self._items.put(Alive(revision))
        return fresh

    def _mark_recovered(self) -> None:
        self._response_timeout = RESPONSE_TIMEOUT_S
        self._interrupted = False


def _matches_event(response: Any, last: WatchEvent) -> bool:
    """Check whether the key's state matches its last delivered change."""
    return [kv.mod_revision for kv in response.kvs] == ([] if last.is_delete else [last.mod_revision])


async def _drain(requests: asyncio.Queue[Any]) -> AsyncIterator[Any]:
    while (request := await requests.get()) is not None:
        yield request


async def _read_response(member: Member, call: Any) -> Any:
    """Read the next response. Raises StoreError when the stream ends.

    Never wrap this in wait_for: cancelling the read cancels the whole stream.
    """
    try:
        response = await call.read()
    except grpc.aio.AioRpcError as error:
        raise member.failure(error.code().name, error.details() or "") from None
    except asyncio.CancelledError:
        task = asyncio.current_task()
        if task is not None and task.cancelling():
            raise
        raise StoreUnavailable("the stream was cancelled") from None
    except Exception as error:
        raise StoreUnavailable(f"the stream broke: {error!r}") from error
    if response is grpc.aio.EOF:
        raise StoreUnavailable("etcd closed the stream")
    return response
