"""Writes a request's keys again from memory: before their lease ends, and whenever the store may have lost them.

Invariant (R3): the writes are fenced like the first ones, and a request that was taken over or deleted is left alone.
"""

import asyncio
import contextlib
import hashlib
from collections.abc import Awaitable, Callable, Iterator, Sequence
from dataclasses import dataclass, field

import structlog

from infctl.domain.errors import StoreError
from infctl.ports.request_store import RequestStore
from infctl.ports.store import Compare, Put, Relation, Target
from infctl_daemon.gateway.context import GatewayContext
from infctl_daemon.gateway.journal.budget import BudgetExceeded
from infctl_daemon.gateway.journal.token_log import TokenLog
from infctl_daemon.gateway.journal.writer import JournalWriter
from infctl_daemon.gateway.streams.request_registry import ClientRequest, RequestRegistry
from infctl_daemon.gateway.streams.stream import Stream

RENEW_AFTER = 420.0  # seconds; less than half of the lease, which leaves time for an outage
CHECK_INTERVAL = 1.0  # after a loss of data, streams cannot be taken over for this long
# Every gateway process writes to a restarted store at once, on the loop that carries its tokens.
BYTES_PER_SECOND = 16 << 20
MIN_WRITE_BYTES = 4096  # what a smaller write counts as, so there are at most 4,096 a second
MAX_CONCURRENT = 8  # requests; a long prompt takes several round trips
PAUSE_SECONDS = 0.02  # writes may run this far ahead of the rate, so that they share transactions
log = structlog.get_logger()


def idempotency_key(context: GatewayContext, principal: str, key: str) -> str:
    """Return where a client's idempotency key is stored."""
    return context.keys.idem(principal, hashlib.sha256(key.encode()).hexdigest())


@dataclass(eq=False)
class JournalRenewal:
    """`lease` returns the newest lease, or 0. `may_return_empty` tells whether a store without a disk is down."""

    context: GatewayContext
    store: RequestStore
    requests: RequestRegistry
    lease: Callable[[], int]
    token_log: TokenLog
    journal: JournalWriter
    may_return_empty: Callable[[], bool]
    _renewed_at: dict[str, float] = field(default_factory=dict)  # by request; at first, when it was seen
    _unwritten_bindings: set[str] = field(default_factory=set)  # by request; they are on shards of their own
    _next_write_at: float = 0.0
    _is_failing: bool = False
    _lock: asyncio.Lock = field(default_factory=asyncio.Lock)

    async def run(self) -> None:
        while True:
            await asyncio.sleep(CHECK_INTERVAL)
            await self.renew_due(self.context.now())

    def mark_all_lost(self) -> None:
        for request in self.requests.list_retained():
            request.streams[0].fence.data.may_be_lost = True

    async def verify(self, streams: Sequence[Stream], timeout: float) -> None:
        """Read the streams' records, and queue what the store has lost, within `timeout` seconds."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(timeout):
                with contextlib.suppress(StoreError):
                    await self.journal.check_fences([stream.fence for stream in streams])
                await self.renew_due(self.context.now())

    async def can_be_taken_over(self, stream: Stream, timeout: float) -> bool:
        """Return whether the store has the records and the prompt of the stream's request. In doubt, look."""
        request = self.requests.find(stream.id)
        if request is None or self.may_return_empty() or self.context.is_shard_down(stream.fence.key):
            return False
        if not all(choice.fence.revision for choice in request.streams):
            return False
        prompt_key = self.context.keys.prompt(request.streams[0].id)
        if not _may_be_lost(request) and not self.journal.is_queued(prompt_key):
            return True
        with contextlib.suppress(StoreError, TimeoutError):
            async with asyncio.timeout(timeout):
                return await self.token_log.blocks.is_stored(prompt_key)
        return False

    async def renew_due(self, now: float) -> None:
        """Renew the requests that may be lost or are RENEW_AFTER old. After a failure, the next call tries again."""
        async with self._lock:
            requests = self.requests.list_retained()
            self._renewed_at = {request.id: self._renewed_at.get(request.id, now) for request in requests}
            due = [request for request in requests if self._is_due(request, now)]
            due.sort(key=lambda request: request.has_ended)
            self._unwritten_bindings &= self._renewed_at.keys()
            self._unwritten_bindings |= {request.id for request in due if request.binding}
            keyed = [request for request in requests if request.id in self._unwritten_bindings]
            errors = await self._apply(self._renew_binding, keyed)  # first, because a repeat would run again
            errors += await self._apply(lambda request: self._renew(request, now), due)
            if errors and not self._is_failing:
                log.warning("journal.not_renewed", requests=len(due), why=errors[0].message)
            self._is_failing = bool(errors)

    def _is_due(self, request: ClientRequest, now: float) -> bool:
        is_old = now - self._renewed_at[request.id] >= RENEW_AFTER and not request.has_ended
        return (is_old or _may_be_lost(request)) and not self.context.is_shard_down(request.streams[0].fence.key)

    async def _apply(
        self, renew: Callable[[ClientRequest], Awaitable[None]], requests: list[ClientRequest]
    ) -> list[StoreError]:
        """Renew a few requests at a time, and return the errors. An outage ends the round."""
        errors: list[StoreError] = []

        async def work(remaining: Iterator[ClientRequest]) -> None:
            for request in remaining:
                try:
                    await renew(request)
                except StoreError as error:
                    errors.append(error)
                    if not isinstance(error, BudgetExceeded):
                        return

        if requests and self.lease():
            await asyncio.gather(*map(work, [iter(requests)] * MAX_CONCURRENT))
        return errors

    async def _renew_binding(self, request: ClientRequest) -> None:
        """Write its idempotency key, unless that now belongs to another request. Raises StoreError."""
        binding = request.binding
        if binding is not None and self.requests.find_binding(binding.key) is binding:
            if self.context.is_shard_down(binding.key):
                return
            puts = [Put(binding.key, binding.value, self.lease())]
            if not (await self.store.txn([Compare.absent(binding.key)], puts)).succeeded:
                await self.store.txn([Compare(binding.key, Target.VALUE, Relation.EQUAL, binding.value)], puts)
            await self._pace(len(binding.value))
        self._unwritten_bindings.discard(request.id)

    async def _renew(self, request: ClientRequest, now: float) -> None:
        """Queue its records, prompt and tokens. Raises StoreError."""
        lead = request.streams[0]
        data = lead.fence.data
        fences = [stream.fence for stream in request.streams]
        if self._is_ours(request):
            if not self.token_log.budget.has_room(request.principal.name, data.prompt_bytes, started=True):
                raise BudgetExceeded(request.principal.name)
            await self._pace(data.prompt_bytes)
            await self.journal.check_fences(fences)
            if request.batch.stored and await self.store.get(self.context.keys.response_deleted(request.id)):
                request.is_deleted = True
        self._renewed_at[request.id] = now
        for fence in fences:
            fence.data.may_be_lost = False
        if not self._is_ours(request):
            return
        for fence in fences:
            self.journal.put_record_again(fence)
        if data.make_prompt is not None:
            self.token_log.write_prompt(lead, data.make_prompt, data.prompt_bytes, soon=True)
        for stream in request.streams:
            for size in self.token_log.rewrite_tokens(stream):
                await self._pace(size)
                if not self._is_ours(request):
                    return
        await self.token_log.wait_for_blocks(request.id)

    def _is_ours(self, request: ClientRequest) -> bool:
        """A finished request that we only loaded for a reader has no record of ours."""
        fence = request.streams[0].fence
        is_kept = self.requests.find(request.id) is request and not request.is_deleted
        return is_kept and not fence.gone and fence.data.record is not None

    async def _pace(self, size: int) -> None:
        """Wait for the turn of a write of `size` bytes. It takes longer while the journal is behind."""
        now = self.context.now()
        turn_at = max(now, self._next_write_at)
        self._next_write_at = turn_at + max(size, MIN_WRITE_BYTES) / BYTES_PER_SECOND
        if turn_at - now > PAUSE_SECONDS or self.journal.is_busy:
            await asyncio.sleep(max(turn_at - now, PAUSE_SECONDS))


def _may_be_lost(request: ClientRequest) -> bool:
    return any(stream.fence.data.may_be_lost for stream in request.streams)
