"""Publishes stream records, events and suspicions of workers through the journal, so no stream waits for etcd."""

import time
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any

import structlog

from infctl.domain.ids import request_of
from infctl.domain.request import events as ev
from infctl.domain.request.events import Break
from infctl.domain.request.machine import TERMINAL
from infctl.domain.request.replay import required
from infctl.store import stamp
from infctl.store.codec import encode
from infctl.store.records.cluster import EventRecord, StreamRecord, Suspicion
from infctl_daemon.gateway.context import GatewayContext
from infctl_daemon.gateway.journal.budget import KEY_BYTES
from infctl_daemon.gateway.journal.leases import LeasePool
from infctl_daemon.gateway.journal.token_log import TokenLog
from infctl_daemon.gateway.journal.writer import JournalWriter
from infctl_daemon.gateway.request.options import JournalMode
from infctl_daemon.gateway.routing.table import RoutingTable
from infctl_daemon.gateway.streams.registry import StreamObserver
from infctl_daemon.gateway.streams.stream import Stream
from infctl_daemon.runtime.log import record_fields

REQUEST_EVENTS = ("stream.cancelled", "stream.failed")  # clients can cause any number of these, without a fault
EVENT_BYTES = 600  # without its message
log = structlog.get_logger()


@dataclass(frozen=True, slots=True)
class Leases:
    """A lease id is 0 while there is no lease."""

    live: LeasePool  # for the records of running streams
    expiring: Callable[[], int]  # for ended streams, prompts and tokens
    etcd: Callable[[], int]  # for events and suspicions; the others are the request store's


class RecordPublisher(StreamObserver):
    def __init__(
        self,
        context: GatewayContext,
        table: RoutingTable,
        journal: JournalWriter,
        etcd_writer: JournalWriter,
        token_log: TokenLog,
        leases: Leases,
    ) -> None:
        self._context = context
        self._table = table
        self._journal = journal
        self._etcd_writer = etcd_writer
        self._token_log = token_log
        self._leases = leases

    def state_changed(self, stream: Stream) -> None:
        """Queue a write of `streams/<id>`. A running stream's record is built only when it is sent."""
        key = stream.fence.key
        soon = stream.needs_prompt_write or stream.preparation is not None
        is_needed = (
            stream.fence.sent
            or stream.fence.revision
            or stream.journal is not JournalMode.OFF
            or stream.caller.options.key
        )
        if not (is_needed or self._token_log.budget.has_room(stream.caller.principal.name, started=True)):
            self._journal.discard(key)
            return  # recovery from a worker's failure needs no record
        if stream.state.phase in TERMINAL:
            self._token_log.ended(stream, self._context.limits.resume_window)
            self._journal.put(
                key, self._encode_record(stream), self._leases.expiring, stream.fence, last=True, soon=soon
            )
        else:
            lease = self._leases.live.assign(stream.id).current
            self._journal.put(key, partial(self._encode_record, stream), lease, stream.fence, soon=soon)

    def closed(self, stream: Stream) -> None:
        self._leases.live.release(stream.id)

    async def flush(self, request_id: str, seconds: float) -> None:
        """Wait up to `seconds` until the queued records of a stream or request are in etcd."""
        await self._journal.wait_until_written(self._context.keys.stream(request_id), seconds)

    def _encode_record(self, stream: Stream) -> bytes:
        state = stream.state
        record = StreamRecord(
            stream=stream.id,
            owner=self._context.name,
            owner_url=self._context.url,
            owner_peer=self._context.peer,
            owner_loopback=self._context.loopback,
            term=state.epoch.term,
            attempt=state.epoch.attempt,
            state=state.phase.value,
            model=stream.job.request.model,
            contract=stream.contract.value,
            contract_reason=stream.contract_reason,
            rid=stream.placement.rid,
            group=stream.placement.group,
            launch=stream.placement.launch,
            prefill=state.prefill,
            revision=stream.placement.revision,
            tokenizer_digest=stream.placement.tokenizer_digest,
            engine_version=stream.placement.engine_version,
            prompt_tokens=stream.job.prompt_tokens,
            max_tokens=stream.job.sampling.max_new,
            committed=state.committed,
            migrations=state.migrations,
            replayed_tokens=stream.replayed,
            cached_tokens=stream.job.cached,
            routing=stream.placement.routing,
            transfer=stream.placement.transfer,
            preparation=stream.preparation.to_record() if stream.preparation else None,
            finish_reason=stream.finish_reason,
            matched=stream.matched if stream.finish_reason else None,
            error=stream.why_failed,
            detached=state.detached,
            principal=stream.caller.principal.name,
            incarnation=self._context.incarnation,
            journal=stream.journal.value,
            priority=stream.caller.options.priority.value,
            parent=request_of(stream.id),
            chain=[*stream.chain, (state.epoch.term, state.committed)],
            started_at=stamp.text_of(stream.started_ms),
            updated_at=stamp.now_text(),
            deadline_at=stamp.text_of(stream.started_ms + stream.timeout_seconds * 1000.0),
            no_progress=state.no_progress,
            regenerated_from=stream.regenerated_from,
            capabilities=sorted(required(stream.job.sampling)),
        )
        value = encode(record)
        if state.phase in TERMINAL:
            self._token_log.charge(record.principal, len(value) + KEY_BYTES)
        else:
            self._token_log.budget.charge_history(record.principal, len(value) + KEY_BYTES)
        return value

    def announced(self, stream: Stream, event: ev.Announce) -> None:
        if event.kind in REQUEST_EVENTS:
            if not self._token_log.budget.has_room(stream.caller.principal.name, started=True):
                return
            self._token_log.charge(stream.caller.principal.name, EVENT_BYTES + len(event.message))
        state = stream.state
        fields: dict[str, Any] = {
            "stream": stream.id,
            "attempt": state.epoch.attempt,
            "term": state.epoch.term,
            "committed": state.committed,
        }
        if event.kind == "stream.resumed":
            fields["prefill_ms"] = round(stream.seconds_since_dispatch() * 1000.0, 3)
            fields["replayed_tokens"] = stream.job.prompt_tokens + (stream.attempt.base if stream.attempt else 0)
            fields["frozen_ms"] = round(time.time() * 1000.0 - stream.interrupted_ms, 3)
        self.announce(event.kind, f"stream/{stream.id}", event.launch, event.message, fields)

    def announce(
        self, kind: str, subject: str, launch: str, message: str, fields: dict[str, Any], *, actor: str = ""
    ) -> None:
        """Write an event; `actor` defaults to this gateway."""
        notice = self._table.fault_of(launch) if launch else None
        event = EventRecord(
            at=stamp.now_text(),
            kind=kind,
            subject=subject,
            actor=actor or f"gateway/{self._context.worker_of or self._context.name}",
            fault_id=notice.fault_id if notice else "",
            message=message,
            fields={"launch": launch, "at_ms": stamp.now_ms(), **fields},
        )
        key = self._context.keys.event(stamp.event_id())
        if kind in REQUEST_EVENTS and notice is None:
            self._journal.put(key, encode(event), self._leases.expiring)
        else:
            self._etcd_writer.put(key, encode(event), self._leases.etcd)

    def suspicion(self, launch: str, kind: Break, why: str, at_ms: float) -> None:
        """Report a worker failure that was seen at the Unix time `at_ms`."""
        record = self._table.record(launch)
        group = record.group if record else launch.rpartition("-")[0]
        suspicion = Suspicion(
            group=group, launch=launch, gateway=self._context.name, kind=kind.value, why=why, at=stamp.text_of(at_ms)
        )
        self._etcd_writer.put(
            self._context.keys.suspicion(group, launch, self._context.name), encode(suspicion), self._leases.etcd
        )
        self.announce(
            "worker.suspected", f"group/{group}", launch, f"{kind}: {why}", {"kind": kind.value, "at_ms": at_ms}
        )
        log.warning("worker.suspected", **record_fields(record or suspicion), failure_reason=kind.value, why=why)
