"""Executes `infctl drain gateway/NAME` and `undrain`.

A drained gateway fails `/ready` and closes each connection after its response, but serves whatever arrives. Invariant:
a drain never ends a stream. It stays in effect after its deadline, until an undrain or a start without a predecessor.
A node's drain has a `grace_s`. If requests still arrive after it, no load balancer steers their clients, so that drain
waits only for the streams that began before it.
"""

import asyncio
import contextlib
import math
from collections.abc import Callable
from dataclasses import dataclass

import structlog
from msgspec.structs import replace

from infctl.domain.errors import StoreError
from infctl.domain.operations.intents import CLOSED, Expire, IntentKind, State, judge
from infctl.ports.store import Compare, Put, Store
from infctl.store.codec import BadRecord, decode, encode
from infctl.store.intent_timer import start_deadline_ms
from infctl.store.records.gateways import GatewayRecord
from infctl.store.records.intents import Intent, IntentStatus
from infctl.store.stamp import now_ms, now_text, text_of
from infctl_daemon.gateway.context import GatewayContext
from infctl_daemon.gateway.journal.records import RecordPublisher
from infctl_daemon.gateway.journal.watch import Changes, follow
from infctl_daemon.gateway.streams.registry import StreamObserver, StreamRegistry
from infctl_daemon.gateway.streams.stream import Stream

POLL_INTERVAL = 0.5
QUIET_SECONDS = 3.0  # seconds without a request, after which load balancers count as having moved on
log = structlog.get_logger()


@dataclass(slots=True)
class _PendingIntent:
    """An unfinished intent, its lease, and our status of it once it has started."""

    intent: Intent
    lease: int
    status: IntentStatus | None = None


class GatewayDrain(StreamObserver):
    """`queued` returns the number of requests that wait for admission; `set_drained` applies a drain or an undrain."""

    def __init__(
        self,
        context: GatewayContext,
        store: Store,
        registry: StreamRegistry,
        records: RecordPublisher,
        queued: Callable[[], int],
        set_drained: Callable[[bool], None],
    ) -> None:
        self._context = context
        self._name = context.worker_of or context.name
        self._store = store
        self._registry = registry
        self._records = records
        self._queued = queued
        self._set_drained = set_drained
        self._pending: dict[str, _PendingIntent] = {}  # in the order in which they were written
        self._wake = asyncio.Event()
        self._busy_at = 0.0
        self._admitted = 0  # by all of our processes
        self._admitted_at_ms = 0.0
        self._oldest_stream_ms = math.inf

    def closed(self, stream: Stream) -> None:
        self._busy_at = self._context.now()

    async def run(self) -> None:
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(follow(self._store, self._context.keys.intents, self._pending.clear, self._apply))
            while True:
                await self._wake.wait()
                with contextlib.suppress(StoreError):  # the next pass tries again
                    await self._advance()
                if not self._pending:
                    self._wake.clear()
                await asyncio.sleep(POLL_INTERVAL)

    def _apply(self, changes: Changes) -> None:
        for change in changes:
            self._on_key_changed(change.key, change.value, change.lease)

    def _on_key_changed(self, key: str, value: bytes | None, lease: int) -> None:
        with contextlib.suppress(BadRecord):
            match self._context.keys.parts(key):
                case ("intents", name) if value is None:
                    self._pending.pop(name, None)
                case ("intents", name) if value is not None:
                    intent = decode(Intent, value)
                    is_target = intent.target == f"gateway/{self._name}"
                    if is_target and intent.kind in (IntentKind.DRAIN, IntentKind.UNDRAIN):
                        self._pending.setdefault(name, _PendingIntent(intent, lease))
                        self._wake.set()
                case ("intents", name, "status", self._name) if value is not None and name in self._pending:
                    status = self._pending[name].status = decode(IntentStatus, value)
                    if status.state in CLOSED:
                        del self._pending[name]

    async def _advance(self) -> None:
        """Take one step of every open intent. Raises StoreError."""
        drains: list[_PendingIntent] = []
        for pending in list(self._pending.values()):
            if reason := await self._find_expiry_reason(pending):
                await self._write_status(pending, State.EXPIRED, "expired", reason)
            elif pending.intent.kind == IntentKind.DRAIN:
                drains.append(pending)
            else:
                outcome = ("undrained", "") if self._context.drained or drains else ("unchanged", "is not drained")
                while drains:
                    await self._write_status(drains.pop(), State.DONE, "undrained", f"by {pending.intent.actor}")
                self._set_drained(False)
                await self._write_status(pending, State.DONE, *outcome)
        if not drains:
            return
        if not self._context.drained:
            self._set_drained(True)
            self._busy_at = self._context.now()
        if in_flight := await self._count_requests():
            self._busy_at = self._context.now()
        progress = f"{in_flight or 'no'} request{'' if in_flight == 1 else 's'} in flight"
        for pending in drains:
            if self._context.now() - self._busy_at >= QUIET_SECONDS:
                await self._write_status(pending, State.DONE, "drained", "")
            elif self._is_bypassed(pending):
                await self._write_status(pending, State.DONE, "drained", "clients keep sending to it")
            elif now_ms() < _deadline_ms(pending):
                await self._write_status(pending, State.RUNNING, "", progress)
            elif in_flight:
                await self._write_status(pending, State.FAILED, "timeout", progress)
            else:
                await self._write_status(pending, State.DONE, "drained", "")

    def _is_bypassed(self, pending: _PendingIntent) -> bool:
        """Return whether requests have arrived after the drain's grace, and all streams from before it have ended."""
        grace = pending.intent.parameters.get("grace_s")
        if pending.status is None or not isinstance(grace, int | float):
            return False
        began_ms = pending.status.began_ms
        return self._admitted_at_ms > began_ms + 1000.0 * grace and self._oldest_stream_ms > began_ms

    async def _find_expiry_reason(self, pending: _PendingIntent) -> str:
        """Return why an intent that is not in effect must not be executed any more, or "". Raises StoreError."""
        if pending.status is not None and self._context.drained:
            return ""
        verdict = judge(
            generation=0, current=0, not_after_ms=await start_deadline_ms(self._store, pending.intent), now_ms=now_ms(),
            state=State.RUNNING if pending.status else "", deadline_ms=_deadline_ms(pending),
        )  # fmt: skip
        return verdict.why if isinstance(verdict, Expire) else ""

    async def _count_requests(self) -> int:
        """Count our requests, those of our other workers, and of the processes that we replaced. Raises StoreError."""
        count = max(len(self._registry.streams) + self._queued(), self._context.open_requests)
        admitted = self._context.counters.get("admitted", 0)
        starts = [stream.started_ms for stream in self._registry.streams.values()]
        for kv in (await self._store.range(self._context.keys.gateways)).kvs:
            with contextlib.suppress(BadRecord):
                record = decode(GatewayRecord, kv.value)
                if self._name in (record.replaced_by, record.worker_of) and record.gateway != self._context.name:
                    count += record.requests_in_flight
                    admitted += record.stats.get("counters", {}).get("admitted", 0)
                    starts += [load.oldest_at_ms for load in record.launches.values() if load.streams]
        if admitted > self._admitted:  # short requests fall between two records
            self._busy_at = self._context.now()
            self._admitted_at_ms = now_ms()
        self._admitted = admitted
        self._oldest_stream_ms = min(starts, default=math.inf)
        return count

    async def _write_status(self, pending: _PendingIntent, state: State, outcome: str, message: str) -> None:
        """Write the intent's status, if it has changed. Raises StoreError."""
        keys = self._context.keys
        intent = pending.intent
        if pending.status is not None and (pending.status.state, pending.status.message) == (state, message):
            return
        previous = pending.status or IntentStatus(
            intent=intent.intent, executor=intent.target, state="", began_at=now_text(), began_ms=now_ms(),
            deadline_at=text_of(_deadline_ms(pending)),
        )  # fmt: skip
        status = replace(previous, state=str(state), outcome=outcome, message=message, updated_at=now_text())
        put = Put(keys.intent_status(intent.intent, self._name), encode(status), pending.lease)
        await self._store.txn([Compare.present(keys.intent(intent.intent))], [put])
        pending.status = status
        if state in CLOSED:
            self._pending.pop(intent.intent, None)
            summary = f"{intent.kind} by {intent.actor}: {outcome}{f' ({message})' if message else ''}"
            fields = {"intent": intent.intent, "outcome": outcome}
            self._records.announce(f"intent.{state}", intent.target, "", summary, fields)
            log.info("intent.closed", kind=intent.kind, target=intent.target, actor=intent.actor, **fields)


def _deadline_ms(pending: _PendingIntent) -> float:
    seconds = pending.intent.parameters.get("deadline_s")
    began_ms = pending.status.began_ms if pending.status else now_ms()
    if isinstance(seconds, int | float) and seconds > 0:
        return began_ms + 1000.0 * min(seconds, 86400.0)
    return began_ms
