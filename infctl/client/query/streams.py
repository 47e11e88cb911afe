"""Inspects and follows individual streams through etcd and their gateways."""

import asyncio
from collections.abc import AsyncGenerator
from dataclasses import dataclass

import msgspec

from infctl.client.api.gateway import open_gateway
from infctl.client.connect import ClusterTarget
from infctl.domain.errors import Conflict, InfctlError, NotFound, UsageError
from infctl.domain.request.phases import TERMINAL
from infctl.ports.store import Store
from infctl.store.codec import decode
from infctl.store.keys import Keys
from infctl.store.records.cluster import StreamRecord
from infctl.store.records.gateways import GatewayRecord
from infctl.store.stream_intents import read_streams
from infctl.view.streams.gateway_models import StreamInfo, StreamUpdate

MAX_LOOKUPS = 20  # maximum lookups of a followed stream's owner
RETRY_S = 1.0


@dataclass(frozen=True, slots=True)
class StreamDetails:
    """A stream's record, and its gateway's view (`info`) or the error from querying it (`error`)."""

    record: StreamRecord
    info: StreamInfo | None
    error: InfctlError | None = None


async def look_up(store: Store, keys: Keys, stream_id: str) -> list[StreamRecord]:
    """Return a stream, or all streams of a request. Raises NotFound or StoreError."""
    records = await read_streams(store, keys, stream_id)
    if not records:
        raise NotFound(f"stream/{stream_id} not found", hint="infctl streams ls --since 1h")
    return records


async def owner_of(store: Store, keys: Keys, record: StreamRecord) -> GatewayRecord:
    """Return the stream's gateway. Raises NotFound if its lease has expired."""
    kv = await store.get(keys.gateway(record.owner))
    if kv is None:
        raise NotFound(f"its owner, gateway/{record.owner}, is not responding", hint="infctl get gateways")
    return decode(GatewayRecord, kv.value)


async def fetch_details(
    store: Store, keys: Keys, cluster_target: ClusterTarget, stream_id: str, *, content: bool = False
) -> list[StreamDetails]:
    """Return each stream's details. With `content`, gateway errors are raised instead of returned."""
    details = []
    for record in await look_up(store, keys, stream_id):
        try:
            async with open_gateway(await owner_of(store, keys, record), cluster_target) as api:
                (info,) = await api.streams(record.stream, content=content)
            details.append(StreamDetails(record, info))
        except InfctlError as error:
            if content:
                raise
            details.append(StreamDetails(record, None, error))
    return details


@dataclass(slots=True)
class TextCursor:
    """Deduplicates followed text, which each gateway sends from the beginning."""

    delivered: int = 0
    received: int = 0  # characters from the current gateway

    def restart(self) -> None:
        self.received = 0

    def take_new(self, piece: str) -> str:
        repeated = max(0, self.delivered - self.received)
        self.received += len(piece)
        self.delivered = max(self.delivered, self.received)
        return piece[repeated:]


async def follow(
    store: Store, keys: Keys, cluster_target: ClusterTarget, stream: str, *, content: bool = False
) -> AsyncGenerator[tuple[StreamRecord, StreamUpdate]]:
    """Yield the stream's status at each change until it ends, across gateway takeovers.

    Raises Conflict if it has already ended, NotFound, or the gateway API's errors.
    """
    last_update: StreamUpdate | None = None
    cursor = TextCursor()
    for _ in range(MAX_LOOKUPS):
        record, *others = await look_up(store, keys, stream)
        if others:
            names = ", ".join(choice.stream for choice in (record, *others))
            raise UsageError(f"stream/{stream} has several choices", reason="Ambiguous", hint=f"name one: {names}")
        if record.state in TERMINAL:
            if last_update is None:
                hint = f"infctl streams show {stream}"
                raise Conflict(f"stream/{stream} has ended: {record.state}", reason="Ended", hint=hint)
            yield record, _final_update(record)
            return
        try:
            async with open_gateway(await owner_of(store, keys, record), cluster_target) as api:
                cursor.restart()
                async for update in api.follow(record.stream, content=content):
                    last_update = update
                    if update.owned:
                        yield record, msgspec.structs.replace(update, text=cursor.take_new(update.text))
            if last_update is not None and last_update.owned:
                return
        except InfctlError:
            if last_update is None:
                raise
        await asyncio.sleep(RETRY_S)  # wait for a takeover or for the client to reconnect
    raise InfctlError(f"gateway/{record.owner} no longer reports the stream", reason="GatewayUnreachable")


def _final_update(record: StreamRecord) -> StreamUpdate:
    return StreamUpdate(
        state=record.state, term=record.term, attempt=record.attempt, committed=record.committed,
        finish_reason=record.finish_reason, error=record.error,
    )  # fmt: skip
