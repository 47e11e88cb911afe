"""Cancels or migrates many streams: one intent each, with bounded concurrency and a result per stream.

Invariant: each intent names the term that was seen, so a stream that has changed owner is left alone. Interrupting the
batch writes no more intents but does not cancel those already written.
"""

import asyncio
import time
from collections import deque
from collections.abc import AsyncGenerator, Callable, Sequence
from dataclasses import dataclass, field
from typing import Any

from infctl.client.connect import actor
from infctl.client.state.store_liveness import StoreLiveness, discard
from infctl.domain.errors import StoreError
from infctl.domain.operations.bulk import Fate, Outcome
from infctl.domain.operations.intents import CLOSED, IntentKind
from infctl.domain.request.phases import TERMINAL
from infctl.ports.store import Events, Put, Relist, Store, WatchItem
from infctl.store.codec import BadRecord, decode, encode
from infctl.store.intent_timer import with_timer
from infctl.store.keys import Keys
from infctl.store.records.cluster import StreamRecord
from infctl.store.records.gateways import GatewayRecord
from infctl.store.records.intents import IntentStatus
from infctl.store.stream_intents import INTENT_TTL_SECONDS, PREPARE_TIMEOUT_SECONDS, build_stream_intent

OUTCOME_TIMEOUT_S = 60.0  # a gateway retries its status write; it gets longer while it prepares a move
INTENTS_PER_LEASE = 64  # each also gets a status; with roles on, newer servers check all keys of a lease on a put
_FATES = {
    "cancelled": Fate.DONE,
    "migrated": Fate.DONE,
    "unchanged": Fate.ENDED,
    "refused": Fate.REFUSED,
    "expired": Fate.OVERTAKEN,
    "unconfirmed": Fate.OPEN,
}


@dataclass(frozen=True, slots=True)
class BatchRequest:
    """An operation on many streams. `at_once` limits the number in flight."""

    kind: IntentKind
    at_once: int
    reason: str = ""
    parameters: dict[str, Any] = field(default_factory=dict)


@dataclass(slots=True)
class _OpenIntent:
    record: StreamRecord
    deadline: float
    written_at: float = field(default_factory=time.monotonic)


def _owner_down(record: StreamRecord, kind: IntentKind) -> Outcome:
    problem = f"gateway/{record.owner} is not responding"
    if kind is IntentKind.CANCEL:
        return Outcome(record.stream, Fate.OPEN, f"{problem}; the worker's daemon aborts it after the resume window")
    return Outcome(record.stream, Fate.REFUSED, f"{problem}; the stream resumes where its client reconnects")


def outcome_of(stream: str, status: IntentStatus) -> Outcome:
    """Convert a final status."""
    fate = _FATES.get(status.outcome, Fate.FAILED)
    if fate is Fate.ENDED:
        return Outcome(stream, fate, "ended a moment ago")
    return Outcome(stream, fate, status.message)


async def carry_out(
    store: Store,
    keys: Keys,
    streams: Sequence[StreamRecord],
    batch: BatchRequest,
    on_progress: Callable[[str], None] = discard,
) -> AsyncGenerator[Outcome]:
    """Yield each stream's outcome as it arrives; `on_progress` reports etcd outages.

    Raises StoreError; intents already written still run.
    """
    liveness = StoreLiveness(on_progress)
    waiting: deque[StreamRecord] = deque()
    listing = await store.range(keys.gateways)
    live_gateways = {kv.key.removeprefix(keys.gateways) for kv in listing.kvs}
    for record in streams:
        if record.state in TERMINAL:
            yield Outcome(record.stream, Fate.ENDED, f"has ended: {record.state}")
        elif record.owner not in live_gateways:
            yield _owner_down(record, batch.kind)
        else:
            waiting.append(record)
    if not waiting:
        return
    lease = intent_count = 0
    in_flight: dict[str, _OpenIntent] = {}
    watch = store.watch(keys.intents, start_revision=listing.revision + 1)
    next_item: asyncio.Future[WatchItem] | None = None
    try:
        while waiting or in_flight:
            starting = [waiting.popleft() for _ in range(min(len(waiting), batch.at_once - len(in_flight)))]
            puts = []
            for record in starting:
                if not intent_count % INTENTS_PER_LEASE:
                    lease = (await store.grant(INTENT_TTL_SECONDS)).id
                intent_count += 1
                intent = build_stream_intent(
                    batch.kind, record.stream, [record], by=actor(), reason=batch.reason, parameters=batch.parameters
                )
                puts.append(Put(keys.intent(intent.intent), encode(await with_timer(store, intent)), lease))
                in_flight[intent.intent] = _OpenIntent(record, time.monotonic() + OUTCOME_TIMEOUT_S)
            if puts:
                await store.txn([], puts)
            next_item = next_item or asyncio.ensure_future(anext(watch))
            next_deadline = min(pending.deadline for pending in in_flight.values())
            await asyncio.wait({next_item}, timeout=max(0.0, next_deadline - time.monotonic()))
            if next_item.done():
                liveness.take(next_item.result())
                for status in _decode_statuses(keys, next_item.result()):
                    if status.state in CLOSED and status.intent in in_flight:
                        yield outcome_of(in_flight.pop(status.intent).record.stream, status)
                next_item = None
            for name, pending in list(in_flight.items()):
                if time.monotonic() < pending.deadline:
                    continue
                if batch.kind is IntentKind.MIGRATE and await _may_be_preparing(store, keys, pending):
                    pending.deadline += OUTCOME_TIMEOUT_S
                else:
                    del in_flight[name]
                    timed_out = f"no response from its gateway within {OUTCOME_TIMEOUT_S:.0f} s"
                    yield Outcome(
                        pending.record.stream, Fate.OPEN, "etcd is unreachable" if liveness.away else timed_out
                    )
    finally:
        if next_item is not None:
            next_item.cancel()
            await asyncio.gather(next_item, return_exceptions=True)
        await watch.aclose()


async def _may_be_preparing(store: Store, keys: Keys, pending: _OpenIntent) -> bool:
    """Check whether the stream's gateway is alive and still works on migrations."""
    if time.monotonic() - pending.written_at > PREPARE_TIMEOUT_SECONDS + OUTCOME_TIMEOUT_S:
        return False
    try:
        kv = await store.get(keys.gateway(pending.record.owner))
        return kv is not None and decode(GatewayRecord, kv.value).open_migrations > 0
    except StoreError, BadRecord:
        return False


def _decode_statuses(keys: Keys, item: WatchItem) -> list[IntentStatus]:
    if not isinstance(item, Events | Relist):
        return []
    kvs = item.events if isinstance(item, Events) else item.kvs
    statuses = []
    for kv in kvs:
        if kv.value is not None and len(keys.parts(kv.key)) == 4:
            try:
                statuses.append(decode(IntentStatus, kv.value))
            except BadRecord:
                continue
    return statuses
