"""Inspects and follows individual streams through etcd and their gateways."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator
from dataclasses import dataclass

import msgspec

from infctl.client.api.gateway import open_gateway
from infctl.client.connect import ClusterTarget
from infctl.domain.errors import Conflict, InfctlError, NotFound, UsageError
from infctl.domain.ids import is_stream_id
from infctl.domain.request.phases import TERMINAL
from infctl.ports.store import Store
from infctl.store.codec import decode
from infctl.store.gateway_records import GatewayRecord
from infctl.store.keys import Keys
from infctl.store.records import StreamRecord
from infctl.store.stream_intents import read_streams
from infctl.view.streams.gateway_models import StreamInfo, StreamUpdate

MAX_LOOKUPS = 20  # maximum lookups of a followed stream's owner
RETRY_S = 1.0


@dataclass(frozen=True, slots=True)
class StreamDetails:
    """A stream's record, and its gateway's view (`word`) or the error from querying it (`silent`)."""

    record: StreamRecord
    word: StreamInfo | None
    silent: InfctlError | None = None


async def look_up(store: Store, keys: Keys, named: str) -> list[StreamRecord]:
    """Return a stream, or all streams of a request. Raises NotFound or StoreError."""
    found = await read_streams(store, keys, named)
    if not found:
        hint = "infctl streams ls" if is_stream_id(named) else "an id is r followed by 26 characters: infctl streams ls"
        raise NotFound(f"stream/{named} not found", hint=hint)
    return found


async def owner_of(store: Store, keys: Keys, record: StreamRecord) -> GatewayRecord:
    """Return the stream's gateway. Raises NotFound if its lease has expired."""
    kv = await store.get(keys.gateway(record.owner))
    if kv is None:
        raise NotFound(f"its owner, gateway/{record.owner}, is not responding", hint="infctl get gateways")
    return decode(GatewayRecord, kv.value)


async def fetch_details(
    store: Store, keys: Keys, place: ClusterTarget, named: str, *, content: bool = False
) -> list[StreamDetails]:
    """Return each stream's details. With `content`, gateway errors are raised instead of returned."""
    told = []
    for record in await look_up(store, keys, named):
        try:
            async with open_gateway(await owner_of(store, keys, record), place) as api:
                (word,) = await api.streams(record.stream, content=content)
            told.append(StreamDetails(record, word))
        except InfctlError as error:
            if content:
                raise
            told.append(StreamDetails(record, None, error))
    return told


@dataclass(slots=True)
class TextCursor:
    """Deduplicates followed text, which each gateway sends from the beginning."""

    told: int = 0
    heard: int = 0  # characters from the current gateway

    def another(self) -> None:
        self.heard = 0

    def fresh(self, piece: str) -> str:
        known = max(0, self.told - self.heard)
        self.heard += len(piece)
        self.told = max(self.told, self.heard)
        return piece[known:]


async def follow(
    store: Store, keys: Keys, place: ClusterTarget, stream: str, *, content: bool = False
) -> AsyncGenerator[tuple[StreamRecord, StreamUpdate]]:
    """Yield the stream's status at each change until it ends, across gateway takeovers.

    Raises Conflict if it has already ended, NotFound, or the gateway API's errors.
    """
    seen: StreamUpdate | None = None
    text = TextCursor()
    for _ in range(MAX_LOOKUPS):
        record, *others = await look_up(store, keys, stream)
        if others:
            names = ", ".join(one.stream for one in (record, *others))
            raise UsageError(f"stream/{stream} has several choices", reason="Ambiguous", hint=f"name one: {names}")
        if record.state in TERMINAL:
            if seen is None:
                hint = f"infctl streams show {stream}"
                raise Conflict(f"stream/{stream} has ended: {record.state}", reason="Ended", hint=hint)
            yield record, _final_update(record)
            return
        try:
            async with open_gateway(await owner_of(store, keys, record), place) as api:
                text.another()
                async for now in api.follow(record.stream, content=content):
                    seen = now
                    if now.owned:
                        yield record, msgspec.structs.replace(now, text=text.fresh(now.text))
            if seen is not None and seen.owned:
                return
        except InfctlError:
            if seen is None:
                raise
        await asyncio.sleep(RETRY_S)  # wait for a takeover or for the client to reconnect
    raise InfctlError(f"gateway/{record.owner} no longer reports the stream", reason="GatewayUnreachable")


def _final_update(record: StreamRecord) -> StreamUpdate:
    return StreamUpdate(
        state=record.state, term=record.term, attempt=record.attempt, committed=record.committed,
        finish_reason=record.finish_reason, error=record.error,
    )  # fmt: skip
