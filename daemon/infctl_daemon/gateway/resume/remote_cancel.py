"""`DELETE /v1/streams/<id>` for another gateway's stream: ask its owner, or end it in etcd if the owner is gone.

Only the stream's principal or an operator may cancel it; others get a 404. The wait is bounded. Ending a stream in etcd
raises its term, which fences an owner that comes back.
"""

import asyncio
from contextlib import aclosing

import msgspec
import structlog

from infctl.config.host_address import within_reach
from infctl.domain.errors import StoreError
from infctl.domain.operations.intents import IntentKind, State
from infctl.domain.request.events import ErrorType
from infctl.domain.request.machine import TERMINAL
from infctl.ports.request_store import RequestStore
from infctl.ports.store import Compare, Events, Put, Relist, Store
from infctl.store.codec import decode, decode_stored
from infctl.store.records.cluster import StreamRecord
from infctl.store.records.intents import Intent, IntentStatus
from infctl.store.stamp import now_text
from infctl.store.stream_intents import build_stream_intent, read_streams, write
from infctl_daemon.gateway.auth.principal import ANYONE, Principal
from infctl_daemon.gateway.context import GatewayContext
from infctl_daemon.gateway.errors import ClientError
from infctl_daemon.gateway.resume.takeover import unknown_stream_error
from infctl_daemon.gateway.routing.engine_client import EngineClient

log = structlog.get_logger()
CANCEL_TIMEOUT = 6.0
LOOKUP_TIMEOUT = 0.5  # Valkey answers within milliseconds, unless it is what has failed
MAX_RETRIES = 3


class RemoteCanceller:
    """Cancels streams that other gateways own."""

    def __init__(
        self, context: GatewayContext, engines: EngineClient, store: Store, request_store: RequestStore
    ) -> None:
        self._context = context
        self._engines = engines
        self._store = store
        self._request_store = request_store
        self._keys = context.keys

    async def cancel(self, request_id: str, principal: Principal, *, after_outage: bool = False) -> dict[str, str]:
        """Cancel the stream and return the response body, `{id, state}`. Raises ClientError."""
        pauses = self._context.pauses
        try:
            return await self._cancel_in_time(request_id, principal, after_outage)
        except ClientError:
            if self._context.pauses == pauses:
                raise
        # This process was paused meanwhile, so the timeout says nothing about the owner or the store.
        return await self._cancel_in_time(request_id, principal, after_outage)

    async def _cancel_in_time(self, request_id: str, principal: Principal, after_outage: bool) -> dict[str, str]:
        try:
            async with asyncio.timeout(CANCEL_TIMEOUT):
                return await self._cancel(request_id, principal, after_outage)
        except TimeoutError:
            raise ClientError(ErrorType.UNAVAILABLE, "the stream's gateway did not confirm in time") from None
        except StoreError as error:
            raise ClientError(ErrorType.UNAVAILABLE, f"{error.store} is unavailable: {error.message}") from None

    async def _cancel(
        self, request_id: str, principal: Principal, after_outage: bool, retries: int = MAX_RETRIES
    ) -> dict[str, str]:
        records = await read_streams(self._request_store, self._keys, request_id)
        if not records or not all(principal.may_access(record.principal or ANYONE.name) for record in records):
            raise unknown_stream_error(request_id, after_outage=after_outage)
        running = [record for record in records if record.state not in TERMINAL]
        if not running:
            return {"id": request_id, "state": records[0].state}
        for owner in sorted({record.owner for record in running}):
            if await self._store.get(self._keys.gateway(owner)) is None:
                for record in running:
                    if record.owner == owner and not await self._end_stream(record, "client"):
                        if retries:  # after an outage, a live owner writes its backlog before it registers again
                            return await self._cancel(request_id, principal, after_outage, retries - 1)
                        raise ClientError(ErrorType.CONFLICT, "the stream's owner just changed; try again")
                running = [record for record in running if record.owner != owner]
        if not running:
            return {"id": request_id, "state": "CANCELLED"}
        intent = build_stream_intent(IntentKind.CANCEL, request_id, running, by="client")
        revision = await write(self._store, self._keys, intent)
        await self._wait_for_executors(intent, revision)
        try:
            latest = await read_streams(self._request_store, self._keys, request_id)
        except StoreError:
            latest = []  # the owner has confirmed, so the cancel has not failed
        # a gateway whose writes are slow may confirm before it has written the record
        return {"id": request_id, "state": latest[0].state if latest and latest[0].state in TERMINAL else "CANCELLED"}

    async def find_unlisted_owners(self, request_id: str) -> list[str]:
        """Return the peer addresses that only Valkey has, because they or we started while etcd was down."""
        context = self._context
        if not context.valkey_url:
            return []
        try:
            async with asyncio.timeout(LOOKUP_TIMEOUT):
                records = await read_streams(self._request_store, self._keys, request_id)
        except StoreError, TimeoutError:
            return []
        reachable = (
            record for record in records if within_reach(record.owner_peer, record.owner_loopback, context.loopback)
        )
        listed = {*context.sibling_peers.values(), *context.other_peers.values()}
        return list({record.owner_peer for record in reachable} - listed)

    async def cancel_leftovers(self, request_id: str, actor: str) -> bool:
        """End the streams that an earlier process with our name left; return whether any was. Raises StoreError."""
        context = self._context
        records = await read_streams(self._request_store, self._keys, request_id)
        leftovers = [
            record for record in records if record.owner == context.name and record.incarnation != context.incarnation
        ]
        ended = [await self._end_stream(record, actor) for record in leftovers]
        return any(ended)

    async def _wait_for_executors(self, intent: Intent, revision: int) -> None:
        """Wait for every executor's status. Raises ClientError and StoreError; the caller sets the timeout."""
        pending_keys = {self._keys.intent_status(intent.intent, executor) for executor in intent.executors}
        prefix = self._keys.intent_statuses(intent.intent)
        async with aclosing(self._store.watch(prefix, start_revision=revision + 1)) as updates:
            async for update in updates:
                if not isinstance(update, Events | Relist):
                    continue
                changes = update.events if isinstance(update, Events) else update.kvs
                for change in changes:
                    if change.key in pending_keys and change.value is not None:
                        _check_ended(decode(IntentStatus, change.value))
                        pending_keys.discard(change.key)
                if not pending_keys:
                    return

    async def _end_stream(self, record: StreamRecord, actor: str) -> bool:
        """End a lost gateway's stream under a higher term, and abort it on the engine. Raises StoreError.

        Return False if it has ended or changed owner.
        """
        key = self._keys.stream(record.stream)
        kv = await self._request_store.get(key)
        if kv is None:
            return True
        stored = decode_stored(StreamRecord, kv.value, kv.mod_revision)
        if stored.record.term != record.term or stored.record.state in TERMINAL:
            return False
        cancelled = msgspec.structs.replace(
            stored.record, term=record.term + 1, owner=self._context.name, state="CANCELLED",
            error=f"cancelled: cancelled by {actor}", updated_at=now_text(),
        )  # fmt: skip
        reply = await self._request_store.txn(
            [Compare.unchanged(key, kv.mod_revision)], [Put(key, stored.encode(cancelled), keep_lease=True)]
        )
        if not reply.succeeded:
            return False
        log.info("stream.ended_for_another", stream=record.stream, owner=record.owner)
        for launch in filter(None, (record.launch, record.prefill) if record.rid else ()):
            self._engines.abort(launch, record.rid, lambda: None)
        return True


def _check_ended(status: IntentStatus) -> None:
    """Raise ClientError unless the stream has ended."""
    if status.state == State.EXPIRED:
        raise ClientError(ErrorType.CONFLICT, f"the stream's owner changed: {status.message}")
    if status.outcome not in ("cancelled", "unchanged"):
        raise ClientError(ErrorType.UNAVAILABLE, status.message or status.outcome)
