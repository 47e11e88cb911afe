"""What this gateway tells the store: its streams as they are, what happened to them, and workers it doubts.

Kept true: nothing waits for the store here; all of it goes through the journal, which bounds and batches it.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Any

import structlog

from infctl.domain.ids import request_of
from infctl.domain.request import TERMINAL
from infctl.domain.request_events import Break
from infctl.store import stamp
from infctl.store.codec import encode
from infctl.store.records import EventRecord, StreamRecord, Suspicion
from infctl_daemon.gateway.journal import Journal
from infctl_daemon.runtime.log import about

if TYPE_CHECKING:
    from infctl_daemon.gateway.core import Core
    from infctl_daemon.gateway.stream import Stream

log = structlog.get_logger()


class Tell:
    """`live`, `fading`, `own` give lease ids: of live streams, of finished ones and events, and the gateway's own."""

    def __init__(
        self, core: Core, journal: Journal, live: Callable[[], int], fading: Callable[[], int], own: Callable[[], int]
    ) -> None:
        self._core = core
        self._journal = journal
        self._live = live
        self._fading = fading
        self._own = own

    def record(self, stream: Stream) -> None:
        """Write `streams/<id>`: as it is now where it has ended, else as it is when that is sent."""
        key, soon = stream.fence.key, stream.wanted_elsewhere
        if stream.state.phase in TERMINAL:
            self._core.ledger.ended(stream, self._core.limits.resume_window)
            self._journal.put(key, self._record(stream), self._fading, stream.fence, last=True, soon=soon)
        else:
            self._journal.put(key, partial(self._record, stream), self._live, stream.fence, soon=soon)

    def _record(self, stream: Stream) -> bytes:
        state = stream.state
        ends, said = self._core.recovery.held_against(stream)
        record = StreamRecord(
            stream=stream.id,
            owner=self._core.name,
            owner_url=self._core.url,
            owner_peer=self._core.peer,
            owner_loopback=self._core.loopback,
            term=state.epoch.term,
            attempt=state.epoch.attempt,
            state=state.phase.value,
            model=stream.job.asked.model,
            contract=stream.contract.value,
            contract_reason=stream.contract_reason,
            rid=stream.rid,
            group=stream.group,
            launch=stream.launch,
            prefill=state.prefill,
            revision=stream.revision,
            tokenizer_digest=stream.tokenizer_digest,
            engine_version=stream.engine_version,
            prompt_tokens=len(stream.job.prompt_ids),
            max_tokens=stream.job.sampling.max_new,
            committed=state.committed,
            migrations=state.migrations,
            replayed_tokens=stream.replayed,
            ends=ends,
            said=said,
            finish_reason=stream.finish_reason,
            matched=stream._matched if stream.finish_reason else None,
            error=stream.why_failed,
            detached=state.detached,
            principal=stream.caller.who.name,
            incarnation=self._core.incarnation,
            journal=stream.journal.value,
            priority=stream.caller.wishes.priority.value,
            parent=request_of(stream.id),
            chain=[*stream.chain, (state.epoch.term, state.committed)],
            started_at=stamp.text_of(stream.started_ms),
            updated_at=stamp.now_text(),
            deadline_at=stamp.text_of(stream.started_ms + stream.allowed * 1000.0),
        )
        return encode(record)

    def record_all(self) -> None:
        """The lease of the live streams was replaced: its keys went with it."""
        for stream in self._core.streams.values():
            self.record(stream)

    def announce(
        self, kind: str, subject: str, launch: str, message: str, fields: dict[str, Any], *, actor: str = ""
    ) -> None:
        """Write an event for people and for the timeline; `actor` where it was not this gateway."""
        notice = self._core.fleet.faulted(launch) if launch else None
        event = EventRecord(
            at=stamp.now_text(),
            kind=kind,
            subject=subject,
            actor=actor or f"gateway/{self._core.name}",
            fault_id=notice.fault_id if notice else "",
            message=message,
            fields={"launch": launch, "at_ms": stamp.now_ms(), **fields},
        )
        self._journal.put(self._core.keys.event(stamp.event_id()), encode(event), self._fading)

    def suspicion(self, launch: str, kind: Break, why: str, at_ms: float) -> None:
        """Of what was seen at `at_ms` (epoch)."""
        record = self._core.fleet.record(launch)
        group = record.group if record else launch.rpartition("-")[0]
        suspicion = Suspicion(
            group=group, launch=launch, gateway=self._core.name, kind=kind.value, why=why, at=stamp.text_of(at_ms)
        )
        self._journal.put(self._core.keys.suspicion(group, launch, self._core.name), encode(suspicion), self._own)
        self.announce(
            "worker.suspected", f"group/{group}", launch, f"{kind}: {why}", {"kind": kind.value, "at_ms": at_ms}
        )
        log.warning("worker.suspected", **about(record or suspicion), failure_reason=kind.value, why=why)
