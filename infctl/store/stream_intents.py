"""Builds and writes intents that target running streams.

An intent names the owning gateways and each stream's term, so it expires if a stream changes owner. These intents and
their statuses are leased and disappear on their own.
"""

from collections.abc import Mapping, Sequence
from typing import Any

from infctl.domain.ids import is_stream_id, request_of
from infctl.domain.operations.intents import IntentKind
from infctl.ports.request_store import RequestStore
from infctl.ports.store import Store
from infctl.store.codec import BadRecord, decode, encode
from infctl.store.intent_timer import with_timer
from infctl.store.keys import Keys
from infctl.store.records.cluster import StreamRecord
from infctl.store.records.intents import Intent
from infctl.store.stamp import intent_id, now_text
from infctl.store.stream_lookup import read_patiently

INTENT_TTL_SECONDS = 6 * 3600.0
# A move that is not prepared by then is called off. It is the time for 20 million tokens on one GPU node.
PREPARE_TIMEOUT_SECONDS = 600.0


async def read_streams(store: RequestStore, keys: Keys, request: str) -> list[StreamRecord]:
    """Read the record of one stream, or of all choices of one request. Raises StoreError."""
    if not is_stream_id(request):
        return []
    return await read_patiently(request, lambda: _read_streams(store, keys, request))


async def _read_streams(store: RequestStore, keys: Keys, request: str) -> list[StreamRecord]:
    records = []
    for kv in (await store.range(keys.stream(request))).kvs:
        try:
            record = decode(StreamRecord, kv.value)
        except BadRecord:
            continue
        if record.stream == request or request_of(record.stream) == request:
            records.append(record)
    return records


def build_stream_intent(
    kind: IntentKind,
    request: str,
    records: Sequence[StreamRecord],
    *,
    by: str,
    reason: str = "",
    parameters: Mapping[str, Any] | None = None,
) -> Intent:
    """Build an intent from the records of running streams; there must be at least one."""
    terms = {record.stream: record.term for record in records}
    return build_intent(
        kind,
        f"stream/{request}",
        max(terms.values()),
        sorted({record.owner for record in records}),
        by=by,
        reason=reason,
        parameters={**(parameters or {}), "terms": terms},
    )


def build_intent(
    kind: IntentKind,
    target: str,
    generation: int,
    executors: list[str],
    *,
    by: str,
    reason: str = "",
    parameters: Mapping[str, Any],
) -> Intent:
    return Intent(
        intent=intent_id(),
        kind=str(kind),
        target=target,
        generation=generation,
        actor=by,
        reason=reason,
        at=now_text(),
        executors=executors,
        parameters=dict(parameters),
    )


async def write(store: Store, keys: Keys, intent: Intent) -> int:
    """Write the intent and return the revision. Raises StoreError."""
    lease = (await store.grant(INTENT_TTL_SECONDS)).id
    return await store.put(keys.intent(intent.intent), encode(await with_timer(store, intent)), lease=lease)
