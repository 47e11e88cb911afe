"""What the gateway writes to the store: batched, newest value of a key only, never in the way of a token.

Serving never waits for it. While the store is away values wait (bounded: the oldest are dropped and counted, but never
the end of a stream that runs on in the store); a lease that is gone is replaced by the caller's next one and the value
is written again. A value that the store will never take is dropped, so that the others get there. What belongs to a
stream is written behind its fence, and in the order in which it came: of what flies at once, no two transactions have
to do with the same stream.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Sequence
from itertools import islice

import structlog
from msgspec import Struct

from infctl.domain.errors import LeaseLost, StoreError
from infctl.ports.store import Get, Put, Store
from infctl.store.young import LEISURE
from infctl_daemon.gateway.fence import Fence
from infctl_daemon.gateway.lull import Lull

BATCH = 125  # values in a transaction: etcd takes 128 (`--max-txn-ops`)
AT_ONCE = 8  # transactions: a call costs more than its values do, and several share most of that
MOST_BYTES = 1_000_000  # of values in a transaction: etcd takes 1.5 MiB, with all that is around them
GATHER, LONGER = 0.005, 0.015  # seconds; the second ones only while nobody waits for what is written
BOUND = 20_000
log = structlog.get_logger()


class _Value(Struct):
    value: bytes | Callable[[], bytes]
    lease: Callable[[], int]
    fence: Fence | None
    written: Callable[[], None] | None
    asks: bool
    last: bool

    @property
    def spare(self) -> bool:
        """The store does not have its stream: nothing there waits for this end."""
        return self.fence is None or not (self.fence.sent or self.fence.revision)

    def made(self) -> bytes:
        if not isinstance(self.value, bytes):
            self.value = self.value()
        return self.value


class Journal:
    """One writer task over a map of pending values. `lease` is asked for when the value is sent, 0 = wait."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self._pending: dict[str, _Value] = {}
        self._wake = asyncio.Event()
        self._hurry = asyncio.Event()  # somebody waits
        self._flushed = asyncio.Event()
        self._turn = asyncio.Lock()  # who drains comes beside the writer: an old value must not overtake a newer one
        self._leisure: asyncio.TimerHandle | None = None
        self._retry = 0.05
        self._room = 0  # more than the bound where only ends are left
        self.lull = Lull()
        self.dropped = 0
        self.written = 0
        self.available = True

    def put(
        self,
        key: str,
        value: bytes | Callable[[], bytes],
        lease: Callable[[], int],
        fence: Fence | None = None,
        written: Callable[[], None] | None = None,
        *,
        asks: bool = True,
        last: bool = False,
        soon: bool = True,
    ) -> None:
        """Write `key` soon; a value that still waits is replaced, in its place. `written` is told once it is there.
        One that is given as a function is made when it is sent.

        `asks`: written only where the fence still stands; without that it just keeps its place among the stream's.
        `last`: it says that the stream has ended. Without `soon` it waits for company, `LEISURE` at most.
        """
        if fence is not None and fence.gone:
            return
        self._pending[key] = _Value(value, lease, fence, written, asks, last)
        if len(self._pending) > BOUND and len(self._pending) > self._room:
            self._make_room()
        if soon:
            self._wake.set()
        elif self._leisure is None:
            self._leisure = asyncio.get_running_loop().call_later(LEISURE, self._wake.set)
        if written is not None:
            self._hurry.set()

    def _make_room(self) -> None:
        """Several at once: to look through all of them has its price."""
        some = max(1, BOUND // 20)
        waiting = self._pending.items()
        oldest = list(islice((key for key, one in waiting if not one.last), some))
        if not oldest:
            oldest = list(islice((key for key, one in waiting if one.spare), some))
        for key in oldest:
            del self._pending[key]
        self.dropped += len(oldest)
        self._room = len(self._pending) + some - 1

    @property
    def lag(self) -> int:
        return len(self._pending)

    async def settled(self, name: str, seconds: float) -> None:
        """Until nothing waits under a key with `name` in it, or the time is over."""
        self._wake.set()
        self._hurry.set()
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                while any(name in key for key in self._pending):
                    await self._flushed.wait()

    async def run(self) -> None:
        while True:
            await self._wake.wait()
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(LONGER):
                    await self._hurry.wait()
            if self._hurry.is_set() or len(self._pending) >= BATCH * AT_ONCE:
                await asyncio.sleep(GATHER)
            else:
                self.lull.then(self._hurry.set)
                await self._hurry.wait()
            async with self._turn:
                await self._flush()

    async def drain(self, timeout: float) -> None:
        """Write what waits, for at most `timeout` seconds."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(timeout):
                while self._pending and self.available:
                    async with self._turn:
                        await self._flush()

    async def _flush(self) -> None:
        self._wake.clear()
        self._hurry.clear()
        if self._leisure is not None:
            self._leisure.cancel()
            self._leisure = None
        batches = self._batches()
        if not batches:
            if self._pending:
                await asyncio.sleep(self._retry)
                self._wake.set()
            return
        all_of_it = sum(map(len, batches)) == len(self._pending)
        troubles = await asyncio.gather(*(self._send(batch) for batch in batches))
        self._flushed.set()
        self._flushed = asyncio.Event()
        if why := next(filter(None, troubles), ""):
            await self._back_off(why)
            return
        if not self.available:
            log.info("journal.available", waited=len(self._pending))
        self.available = True
        self._retry = 0.05
        if not all_of_it:
            self._wake.set()

    def _batches(self) -> list[dict[str, _Value]]:
        """What can be written now, the oldest first. What belongs to a stream that is in one of them waits for that."""
        batches: list[dict[str, _Value]] = []
        batch: dict[str, _Value] = {}
        size = 0
        flying: set[int] = set()
        for key, value in list(islice(self._pending.items(), BATCH * AT_ONCE * 2)):
            if id(value.fence) in flying or not value.lease():
                continue
            try:
                length = len(value.made())
            except Exception as error:  # of what one client sent, it may be: no end of the others
                log.error("journal.unmade", key=key, exc_info=error)
                del self._pending[key]
                self.dropped += 1
                continue
            if batch and (len(batch) == BATCH or size + length > MOST_BYTES):
                batches.append(batch)
                flying.update(id(one.fence) for one in batch.values() if one.fence is not None)
                batch, size = {}, 0
                if len(batches) == AT_ONCE:
                    return batches
                if id(value.fence) in flying:
                    continue
            batch[key] = value
            size += length
        return [*batches, batch] if batch else batches

    async def _send(self, batch: dict[str, _Value]) -> str:
        """One transaction. Returns why the store is to be left alone for a moment, "" where it is not."""
        fences = {id(v.fence): v.fence for v in batch.values() if v.fence is not None and v.asks}
        compares = [fence.compare for fence in fences.values()]
        for key, value in batch.items():
            if value.fence is not None and value.fence.key == key:
                value.fence.sent = True  # and perhaps applied, whatever the answer is
        try:
            done = await self._store.txn(compares, [Put(k, v.made(), v.lease()) for k, v in batch.items()], timeout=3.0)
            if not done.succeeded:
                await self.look(list(fences.values()))
                self._wake.set()  # for the others among them
                return ""
        except LeaseLost:
            return "a lease is gone"  # the keeper has a new one soon; nothing is lost here
        except StoreError as error:
            if error.reason != "InvalidRequest":
                return error.message
            self._refused(batch, error.message)
            return ""
        self.written += len(batch)
        for key, value in batch.items():
            if value.fence is not None and value.fence.key == key:
                value.fence.revision = done.revision
            if self._pending.get(key) is value:
                del self._pending[key]
            if value.written is not None:
                value.written()
        return ""

    async def look(self, fences: Sequence[Fence]) -> None:
        """Learn whose these streams are; nothing more is written of those that are not ours. Raises StoreError."""
        for at in range(0, len(fences), BATCH):
            some = fences[at : at + BATCH]
            seen = await self._store.txn([], [Get(fence.key) for fence in some])
            for fence, kvs in zip(some, seen.gets, strict=True):
                fence.saw(kvs[0] if kvs else None)
        for key in [k for k, v in self._pending.items() if v.fence is not None and v.fence.gone]:
            del self._pending[key]

    def _refused(self, sent: dict[str, _Value], why: str) -> None:
        """These will never be taken together: go on without the largest."""
        key = max(sent, key=lambda one: len(sent[one].made()))
        log.error("journal.refused", key=key, size=len(sent[key].made()), why=why)
        if self._pending.get(key) is sent[key]:
            del self._pending[key]
            self.dropped += 1
        self._wake.set()

    async def _back_off(self, why: str) -> None:
        if self.available:
            log.warning("journal.unavailable", why=why, waiting=len(self._pending))
        self.available = False
        await asyncio.sleep(self._retry)
        self._retry = min(1.0, self._retry * 2)
        self._wake.set()
