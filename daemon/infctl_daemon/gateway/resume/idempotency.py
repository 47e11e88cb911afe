"""`Idempotency-Key`: a repeated request gets the first one's response, on any gateway.

A key is scoped to its principal and tied to its first body. It is stored before generation starts, so concurrent
duplicates run once. After a failed request the key can be used again. While the store is down, requests with a key get
a retryable error. During a switch to Valkey, new keys go to etcd, which all gateways read.
"""

import asyncio
import contextlib
import hashlib
from collections.abc import Awaitable, Callable

import structlog
from aiohttp import web

from infctl.domain.errors import StoreError
from infctl.domain.request.events import ErrorType
from infctl.ports.request_store import RequestStore
from infctl.ports.store import Compare, Delete, Get, KeyValue, Put
from infctl.store.codec import BadRecord, decode, encode
from infctl.store.records.streams import IdemRecord
from infctl.store.stamp import ms_of, now_ms, now_text
from infctl_daemon.gateway.context import GatewayContext
from infctl_daemon.gateway.delivery.respond import ResumeOptions
from infctl_daemon.gateway.errors import ClientError
from infctl_daemon.gateway.journal.renewal import idempotency_key
from infctl_daemon.gateway.journal.wait import wait_for_change
from infctl_daemon.gateway.request.context import BODY, RequestContext
from infctl_daemon.gateway.resume.takeover import LookupFailed, Takeover
from infctl_daemon.gateway.routing.variants import NoWorkerForTakeover
from infctl_daemon.gateway.streams.request_registry import IdempotencyBinding
from infctl_daemon.gateway.telemetry.usage import IS_REPEAT

START_TIMEOUT = 3.0  # outlasts an etcd election
LEASE_POLL_SECONDS = 0.05  # about as long as a grant takes
RELEASE_PAUSES = (0, 1, 2, 4, 8)  # seconds before each try; together they outlast a failover of the store
log = structlog.get_logger()


class IdempotencyKeys:
    """`lease` returns the lease for keys; `max_admission_wait` returns the longest admission wait in seconds.

    `etcd` is that store and a lease in it, if `store` is Valkey.
    """

    def __init__(
        self,
        context: GatewayContext,
        store: RequestStore,
        takeover: Takeover,
        lease: Callable[[], int],
        max_admission_wait: Callable[[], float],
        etcd: tuple[RequestStore, Callable[[], int]] | None = None,
    ) -> None:
        self._etcd = etcd
        self._context = context
        self._store = store
        self._keys = context.keys
        self._takeover = takeover
        self._lease = lease
        self._max_admission_wait = max_admission_wait

    def make_request_id(self, request: web.Request, caller: RequestContext) -> str:
        """Return a new request's id.

        Valkey may lose a binding. All runs of a key and body then have the same ending, by which the ledger knows them.
        """
        if not (caller.options.key and self._context.valkey_url):
            return self._context.make_request_id()
        key = idempotency_key(self._context, caller.principal.name, caller.options.key)
        return self._context.make_request_id(hashlib.sha256((key + _hash_body(request)).encode()).digest()[:9])

    async def join(
        self,
        request: web.Request,
        caller: RequestContext,
        request_id: str,
        restart: Callable[[str], Awaitable[None]],
        *,
        stream: bool,
    ) -> web.StreamResponse | IdempotencyBinding:
        """Respond from an earlier request with the same key, or bind the key to `request_id`. Raises ClientError.

        `restart` is called with the id of a failed request before `request_id` replaces it, and may refuse.
        """
        key = idempotency_key(self._context, caller.principal.name, caller.options.key)
        body_hash = _hash_body(request)
        record = IdemRecord(stream=request_id, body=body_hash, gateway=self._context.name, at=now_text())
        failed: KeyValue | None = None  # the binding of an earlier request that failed
        earlier: IdemRecord | None = None
        now = asyncio.get_running_loop().time
        deadline = now() + START_TIMEOUT
        since_revision = 0
        outcome = "has not started yet"
        while now() < deadline:
            if failed is not None and earlier is not None:
                await restart(earlier.stream)
            binding = await self._bind(key, record, failed)
            if isinstance(binding, IdempotencyBinding):
                return binding
            earlier = _decode_binding(binding)
            if earlier is not None and earlier.body != body_hash:
                message = "this idempotency key was already used for a different request"
                raise ClientError(ErrorType.CONFLICT, message, code="idempotency_key_reused", param="idempotency-key")
            failed = binding
            if earlier is None:
                continue
            try:
                return await self._respond(request, caller, earlier, stream=stream)
            except ClientError as error:
                if _may_still_run(error):
                    raise  # binding the key again could run the request twice
                log.debug("idempotency.no_answer", request_id=earlier.stream, why=error.message)
                if error.status != 404:
                    outcome = f"failed: {error.message}"
                elif now_ms() - _parse_ms(earlier.at) < (START_TIMEOUT + self._max_admission_wait()) * 1000.0:
                    failed = None  # it may still be queued, or its record not yet written
                    prefixes = (key, self._keys.stream(earlier.stream))
                    since_revision = await wait_for_change(
                        self._store, prefixes, max(since_revision, binding.mod_revision), deadline - now()
                    )
        message = f"another request with this idempotency key came first, and {outcome}"
        raise ClientError(ErrorType.UNAVAILABLE, message)

    async def repeat(self, request: web.Request, caller: RequestContext, *, stream: bool) -> web.StreamResponse | None:
        """Respond from an earlier request with the same key and body, or return None. Binds nothing."""
        if not caller.options.key:
            return None
        with contextlib.suppress(ClientError, StoreError):
            binding = await self._store.get(idempotency_key(self._context, caller.principal.name, caller.options.key))
            earlier = _decode_binding(binding) if binding is not None else None
            if earlier is not None and earlier.body == _hash_body(request):
                return await self._respond(request, caller, earlier, stream=stream)
        return None

    async def _respond(
        self, request: web.Request, caller: RequestContext, earlier: IdemRecord, *, stream: bool
    ) -> web.StreamResponse:
        options = ResumeOptions(stream=stream)
        request[IS_REPEAT] = True
        try:
            return await self._takeover.reconnect(request, earlier.stream, caller.principal, options)
        except ClientError:
            request[IS_REPEAT] = False
            raise

    def _choose_store(self) -> tuple[RequestStore, Callable[[], int]]:
        """Return where a new key goes, and its lease."""
        if self._etcd is not None and self._context.gateways_on_etcd:
            return self._etcd
        return self._store, self._lease

    async def _wait_for_lease(self, current_lease: Callable[[], int]) -> int:
        """A gateway that has just started may serve before it has its first lease. Raises StoreError."""
        deadline = self._context.now() + START_TIMEOUT
        while not (lease := current_lease()):
            if self._context.now() >= deadline:
                raise StoreError("no lease yet")
            await asyncio.sleep(LEASE_POLL_SECONDS)
        return lease

    async def _bind(self, key: str, record: IdemRecord, failed: KeyValue | None) -> KeyValue | IdempotencyBinding:
        """Bind the key, or return its current holder. Raises ClientError if etcd is unavailable."""
        is_free = Compare.unchanged(key, failed.mod_revision) if failed is not None else Compare.absent(key)
        value = encode(record)
        may_be_written = False
        try:
            store, current_lease = self._choose_store() if failed is None else (self._store, self._lease)
            lease = await self._wait_for_lease(current_lease)
            if self._context.valkey_url and failed is None:
                if holder := await self._store.get(key):  # a comparison would miss a binding that is still in etcd
                    return holder
                # Clients that retry through an outage are back before the first gateway has written its keys again.
                if lost := await self._takeover.find_lost_binding(key):
                    await store.txn([is_free], [Put(key, lost, lease)])
            may_be_written = True
            reply = await store.txn([is_free], [Put(key, value, lease)], [Get(key)])
        except StoreError as error:
            if may_be_written:  # the client's retry would wait for a request that never starts
                self._context.spawn(self._release(key, value))
            name = "the request store" if self._context.valkey_url else "etcd"
            message = f"an idempotency key requires {name}, which is unavailable: {error.message}"
            raise ClientError(ErrorType.UNAVAILABLE, message) from None
        if reply.succeeded:
            return IdempotencyBinding(key, value)
        if not reply.gets[0]:
            return await self._bind(key, record, None)  # it has just expired
        return reply.gets[0][0]

    def release(self, binding: IdempotencyBinding) -> None:
        """Unbind the key of a request that was not admitted."""
        self._context.spawn(self._release(binding.key, binding.value))

    async def _release(self, key: str, value: bytes) -> None:
        """Delete the key if it has this value. If that fails, the key is free after the longest admission wait."""
        for pause in RELEASE_PAUSES:
            await asyncio.sleep(pause)
            with contextlib.suppress(StoreError):
                for store in dict.fromkeys((self._choose_store()[0], self._store)):
                    holder = await store.get(key)
                    if holder is not None and holder.value == value:
                        await store.txn([Compare.unchanged(key, holder.mod_revision)], [Delete(key)])
                return


def _may_still_run(error: ClientError) -> bool:
    """Return whether the request is only out of reach, or waits for a gateway or worker to continue it."""
    return isinstance(error, LookupFailed | NoWorkerForTakeover) or error.code == "moved"


def _hash_body(request: web.Request) -> str:
    return hashlib.sha256(request.path.encode() + b"\0" + request[BODY]).hexdigest()


def _decode_binding(kv: KeyValue) -> IdemRecord | None:
    try:
        return decode(IdemRecord, kv.value)
    except BadRecord as error:
        log.warning("store.bad_record", key=kv.key, why=error.message)
        return None


def _parse_ms(text: str) -> float:
    try:
        return ms_of(text)
    except ValueError:
        return 0.0
