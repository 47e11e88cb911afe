"""Gateway failover: when a client reconnects here to another gateway's stream, relay it or take it over.

Invariant (R3, R5): ownership changes in one transaction over the records of all choices, and tokens are rewritten under
the new term no later than that. The loser of a race relays the winner's streams. Nothing is taken during an etcd
outage, or from an owner that responds. See `domain.request.takeover` and ADR 6.
"""

import asyncio
import contextlib
import math
from collections.abc import Callable
from weakref import WeakValueDictionary

import aiohttp
import msgspec
import structlog
from aiohttp import web

from infctl.config.host_address import within_reach
from infctl.domain.errors import StoreError
from infctl.domain.ids import is_stream_id, request_of
from infctl.domain.request.events import ErrorType
from infctl.domain.request.takeover import OwnerProbe, TakeoverAction, judge
from infctl.ports.request_store import RequestStore
from infctl.ports.store import Compare, Put, Store
from infctl.store.codec import BadRecord, decode
from infctl.store.records.cluster import StreamRecord
from infctl.store.records.gateways import GatewayRecord
from infctl.store.records.streams import PromptRecord
from infctl.store.stamp import now_text
from infctl.store.stream_lookup import read_patiently
from infctl_daemon.gateway.auth.principal import ANYONE, Principal
from infctl_daemon.gateway.context import GatewayContext
from infctl_daemon.gateway.delivery.early_response import EARLY_RESPONSE
from infctl_daemon.gateway.delivery.respond import Responder, ResumeOptions
from infctl_daemon.gateway.errors import ClientError
from infctl_daemon.gateway.journal.budget import BudgetExceeded
from infctl_daemon.gateway.journal.prompt_record import UnreadablePromptRecord
from infctl_daemon.gateway.journal.records import Leases
from infctl_daemon.gateway.journal.txn_batch import TxnBatcher, batches
from infctl_daemon.gateway.metrics import TAKEOVERS
from infctl_daemon.gateway.resume.peers import Peers
from infctl_daemon.gateway.resume.restore import RestoredRequest, Restorer
from infctl_daemon.gateway.resume.stored_request import StoredChoice, StoredRequest, make_reads, read_stored
from infctl_daemon.gateway.routing.variants import NoWorkerForTakeover
from infctl_daemon.gateway.streams.request_registry import RequestRegistry
from infctl_daemon.gateway.tools.rewind_guard import RewindGuard

DECISION_SLACK_SECONDS = 5.0  # seconds that a client waits for a decision, beyond the owner's lease TTL
PROBE_INTERVAL = 0.2
MAX_RELAY_TRIES = 4
CATCH_UP_SECONDS = 10.0  # for every gateway to write what an outage held up
log = structlog.get_logger()


class LookupFailed(ClientError):
    """The request cannot be reached right now. It may well be running."""

    def __init__(self, message: str) -> None:
        super().__init__(ErrorType.UNAVAILABLE, message)


class Takeover:
    """`on_taken` is called with the id of each stream that becomes ours. `last_outage` is in the loop's time."""

    def __init__(
        self,
        context: GatewayContext,
        store: Store,
        request_store: RequestStore,
        requests: RequestRegistry,
        responder: Responder,
        restorer: Restorer,
        peers: Peers,
        leases: Leases,
        on_taken: Callable[[str], None],
        guard: RewindGuard,
        last_outage: Callable[[], float] = lambda: -math.inf,
    ) -> None:
        self._context = context
        self._store = store
        # Merged transactions would fail with any shard of Valkey. It could also apply a part of them, and their retries
        # would then seem to have lost.
        self._reads = request_store if context.valkey_url else TxnBatcher(request_store)
        self._writes = request_store if context.valkey_url else TxnBatcher(request_store)
        self._keys = context.keys
        self._requests = requests
        self._responder = responder
        self._restorer = restorer
        self._peers = peers
        self._leases = leases
        self._on_taken = on_taken
        self._guard = guard
        self._last_outage = last_outage
        self._locks: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()

    def is_after_outage(self) -> bool:
        """Return whether other gateways may still be writing what a store outage, or their own load, held up."""
        held_up_at = max(self._last_outage(), self._peers.sibling_timed_out_at)
        return asyncio.get_running_loop().time() < held_up_at + CATCH_UP_SECONDS

    async def find_lost_binding(self, key: str) -> bytes:
        """Return the value of an idempotency key that its gateway has yet to write again after an outage, or b""."""
        return await self._peers.find_binding(key) if self.is_after_outage() else b""

    async def reconnect(
        self, request: web.Request, request_id: str, principal: Principal, options: ResumeOptions
    ) -> web.StreamResponse:
        """Serve a request by its own or a stream's id, whichever gateway has it. Raises ClientError."""
        request_id = request_of(request_id) or request_id
        for _ in range(MAX_RELAY_TRIES):
            if (owner := await self.owner_of(request_id, principal)) is None:
                return await self._responder.reconnect(request, request_id, principal, options)
            if (early := request.get(EARLY_RESPONSE)) is not None:
                if early.response is not None:
                    break  # another gateway took it during our wait, and a relay sends its own headers
                early.stop()
            try:
                return await self._peers.relay(request, owner, request_id, principal, options)
            except aiohttp.ClientError as error:
                log.debug("relay.failed", request_id=request_id, why=str(error))
            except ClientError as error:
                if error.code != "not_found":
                    raise
                log.debug("relay.let_go", request_id=request_id)  # the owner released it after our probe
        raise LookupFailed("the stream's owner keeps changing; try again")

    async def owner_of(self, request_id: str, principal: Principal) -> str | None:
        """Return the peer URL of the request's gateway, or None if it is here or was taken over. Raises ClientError."""
        if self._context.stopping:
            raise ClientError(
                ErrorType.UNAVAILABLE, "gateway is shutting down; resume on another gateway", code="moved"
            )
        lock = self._locks.setdefault(request_id, asyncio.Lock())
        peers = self._peers
        async with lock:
            if self._requests.find(request_id):
                return None
            if sibling := await peers.find_owner(peers.siblings, request_id, principal):
                return sibling
            try:
                return await self._resolve_owner(request_id, principal)
            except ClientError as error:
                # The store is down or has lost the record, and the owner cancels a stream that no reader reaches.
                is_unknown = isinstance(error, LookupFailed) or error.status == 404
                if is_unknown and (owner := await peers.find_owner(peers.others + peers.lost, request_id, principal)):
                    return owner
                raise

    async def _resolve_owner(self, request_id: str, principal: Principal) -> str | None:
        """Return the owner's peer URL, or None once the request is ours. Raises ClientError."""
        deadline = self._context.now() + self._context.limits.lease_ttl + DECISION_SLACK_SECONDS
        reread_revision = 0
        while True:
            after_outage = self.is_after_outage()
            stored = await read_patiently(request_id, lambda: self._read(request_id), after_outage=after_outage)
            if stored is None or not principal.may_access(stored.lead.principal or ANYONE.name):
                raise unknown_stream_error(request_id, after_outage=after_outage or self.is_after_outage())
            lead = stored.lead
            is_own = (lead.owner, lead.incarnation) == (self._context.name, self._context.incarnation)
            probe = OwnerProbe.WITHOUT if is_own else await self._probe_owner(lead)
            has_ended = stored.ended and probe is not OwnerProbe.OWNER
            if stored.prompt_record is None and (is_own or has_ended):
                raise _no_such_stream()
            if is_own:
                await self._adopt(stored)
                return None
            if probe is OwnerProbe.WITHOUT and reread_revision != stored.revision:
                # the owner flushed its records before it responded, so read them again
                reread_revision = stored.revision
                continue
            verdict = judge(probe, leased=probe is OwnerProbe.SILENCE and await self._holds_lease(lead))
            if verdict is TakeoverAction.RELAY:
                return lead.owner_peer
            if verdict is TakeoverAction.TAKE:
                if stored.complete:
                    await self._adopt(stored)
                    return None
                if await self._take(stored, probe):
                    return None
            elif self._context.now() > deadline:
                raise LookupFailed("the stream's gateway is not responding but still holds its lease; try again")
            else:
                await asyncio.sleep(PROBE_INTERVAL)  # the owner may recover, and would not notify us

    async def _read(self, request_id: str) -> StoredRequest | None:
        """Read the stored request. Raises ClientError if etcd is unavailable."""
        if not is_stream_id(request_id):
            return None
        try:
            return read_stored(self._keys, (await self._reads.txn([], make_reads(self._keys, request_id))).gets)
        except StoreError as error:
            raise _unavailable(error) from None
        except (BadRecord, ValueError) as error:
            log.warning("store.bad_record", key=self._keys.stream(request_id), why=str(error))
            return None

    async def _probe_owner(self, record: StreamRecord) -> OwnerProbe:
        """Probe the owner, unless its address is another host's loopback."""
        if not within_reach(record.owner_peer, record.owner_loopback, self._context.loopback):
            return OwnerProbe.SILENCE
        return await self._peers.probe_owner(record.owner_peer, record.incarnation, record.stream)

    async def _holds_lease(self, record: StreamRecord) -> bool:
        """Return whether the owner's key is in etcd, and not that of a later process with its name.

        Raises ClientError if etcd is unavailable.
        """
        try:
            kv = await self._store.get(self._keys.gateway(record.owner))
        except StoreError as error:
            raise _unavailable(error) from None
        if kv is None:
            return False
        try:
            return decode(GatewayRecord, kv.value).peer == record.owner_peer
        except BadRecord as error:
            log.warning("store.bad_record", key=kv.key, why=error.message)
            return True

    async def _take(self, stored: StoredRequest, probe: OwnerProbe) -> bool:
        """Take the request over and continue it; return False if another gateway won. Raises ClientError."""
        keys = self._keys
        if not (live_lease := self._leases.live.current()) or not (expiring_lease := self._leases.expiring()):
            raise LookupFailed("this gateway has no lease yet")
        new_records = [self._make_next_record(choice) for choice in stored.choices]
        try:
            # first, so that we take nothing that we cannot continue
            restored = await self._restore(new_records, stored)
        except NoWorkerForTakeover:
            await self._extend_records(stored, expiring_lease)
            raise
        restored.client_request.is_counted = stored.ended
        await self._guard.check_takeover(restored.client_request)
        assert stored.prompt_record is not None
        record_puts = [Put(stored.prompt_record.key, stored.prompt_record.value, expiring_lease)]
        for choice, record in zip(stored.choices, new_records, strict=True):
            lease = expiring_lease if choice.complete else live_lease
            record_puts.append(Put(keys.stream(record.stream), choice.stored.encode(record), lease))
        unchanged = [
            Compare.unchanged(keys.stream(choice.record.stream), choice.stored.mod_revision)
            for choice in stored.choices
        ]
        # segments of a term that no record names are ignored, so only the last transaction commits
        segment_puts = [put for choice in stored.choices for put in choice.segments(keys, expiring_lease)]
        *early_batches, last_batch = batches(segment_puts, record_puts)
        token_log = self._restorer.token_log
        token_log.charge(
            stored.lead.principal, sum(len(put.value) for puts in (*early_batches, last_batch) for put in puts)
        )
        try:
            with contextlib.suppress(BudgetExceeded):  # only a second takeover would miss the blocks
                await token_log.renew_prompt(stored.prompt_record)
            for puts in early_batches:
                if not (await self._writes.txn(unchanged[:1], puts)).succeeded:
                    return False
            reply = await self._writes.txn(unchanged, last_batch)
        except StoreError as error:
            raise _unavailable(error) from None
        lead = stored.lead
        log.info(
            "stream.taken", stream=restored.client_request.id, owner=lead.owner, heard=probe.value, won=reply.succeeded
        )
        self._context.metrics.count(TAKEOVERS, "won" if reply.succeeded else "lost")
        if reply.succeeded:
            for stream, put in zip(restored.client_request.streams, record_puts[1:], strict=True):
                stream.fence.data.record = (put.value, self._leases.expiring)
            self._begin(restored, [reply.revision_of(keys.stream(record.stream)) for record in new_records])
        return reply.succeeded

    async def _extend_records(self, stored: StoredRequest, lease: int) -> None:
        """Keep a lost gateway's records for as long as its tokens, because a launch may outlast the resume window."""
        unchanged = []
        puts = []
        for choice in stored.choices:
            key = self._keys.stream(choice.record.stream)
            unchanged.append(Compare.unchanged(key, choice.stored.mod_revision))
            puts.append(Put(key, choice.stored.encode(choice.record), lease))
        with contextlib.suppress(StoreError):
            await self._writes.txn(unchanged, puts)

    def _make_next_record(self, choice: StoredChoice) -> StreamRecord:
        """Return its record under the next term. An ended choice stays ended."""
        record = choice.record
        count = len(choice.tokens)
        context = self._context
        taken = msgspec.structs.replace(
            record, owner=context.name, owner_url=context.url, owner_peer=context.peer, owner_loopback=context.loopback,
            incarnation=context.incarnation, term=record.term + 1, chain=[*record.chain, (record.term + 1, count)],
            updated_at=now_text(),
        )  # fmt: skip
        if choice.complete:
            return taken
        if context.valkey_url:
            earlier = count if record.regenerated_from is None else record.regenerated_from
            taken = msgspec.structs.replace(taken, regenerated_from=min(earlier, count))
        return msgspec.structs.replace(taken, attempt=0, state="MIGRATING", committed=count)

    async def _restore(self, records: list[StreamRecord], stored: StoredRequest) -> RestoredRequest:
        """Rebuild the request. Raises ClientError if this gateway cannot continue it."""
        if stored.prompt_record is None:
            message = "the gateway that had this request is gone, and the request was not journalled"
            raise ClientError(ErrorType.NOT_RECOVERABLE, message)
        try:
            prompt = await self._restorer.token_log.blocks.load(PromptRecord, stored.prompt_record.value)
            return self._restorer.restore(records, prompt, stored.choices)
        except StoreError as error:
            raise _unavailable(error) from None
        except (BadRecord, UnreadablePromptRecord) as error:
            log.warning("store.bad_record", key=stored.prompt_record.key, why=str(error))
            raise ClientError(ErrorType.NOT_RECOVERABLE, "the stored request cannot be read") from None

    async def _adopt(self, stored: StoredRequest) -> None:
        """Load a request that etcd already shows as ours, or that has ended. Raises ClientError."""
        restored = await self._restore([choice.record for choice in stored.choices], stored)
        self._begin(restored, [choice.stored.mod_revision for choice in stored.choices])

    def _begin(self, restored: RestoredRequest, revisions: list[int]) -> None:
        """Start the restored request. `revisions` are those of its records."""
        for stream, revision in zip(restored.client_request.streams, revisions, strict=True):
            stream.fence.revision = revision
        self._restorer.begin(restored)
        for stream in restored.client_request.streams:
            self._on_taken(stream.id)


def unknown_stream_error(request_id: str, *, after_outage: bool) -> ClientError:
    if after_outage and is_stream_id(request_id):  # a 404 would make the client give up a live stream
        return LookupFailed("gateways are catching up after a store outage; try again")
    return _no_such_stream()


def _unavailable(error: StoreError) -> ClientError:
    return LookupFailed(f"{error.store} is unavailable: {error.message}")


def _no_such_stream() -> ClientError:
    return ClientError(ErrorType.INVALID_REQUEST, "no such stream", code="not_found", status=404)
