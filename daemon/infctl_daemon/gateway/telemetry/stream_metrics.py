"""Metrics and log lines for the life cycle and failover of streams.

Nothing runs per frame. Log lines are deferred and written a few per loop iteration, so that they do not delay a
failover. They contain no prompts or output.
"""

import asyncio
import time
from collections import deque
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

import structlog

from infctl.domain.causes import Cause, parse_cause, traits
from infctl.domain.ids import request_of
from infctl.domain.request import events as ev
from infctl.domain.request.events import Break, ErrorType
from infctl.domain.request.fault_cause import cause_of
from infctl.domain.request.machine import Phase
from infctl.store import stamp
from infctl.store.records.cluster import FaultNotice
from infctl_daemon.gateway import metrics as of
from infctl_daemon.gateway.context import GatewayContext
from infctl_daemon.gateway.routing.table import RoutingTable
from infctl_daemon.gateway.streams.attempt import Attempt
from infctl_daemon.gateway.streams.registry import StreamObserver
from infctl_daemon.gateway.streams.stream import Stream
from infctl_daemon.gateway.telemetry.fault_impact import FaultImpactTracker, is_fault
from infctl_daemon.runtime.log import is_enabled, record_fields

log = structlog.get_logger()
LINES_PER_ITERATION = 32  # so that logging a crash does not delay its replays
MAX_QUEUED_LINES = 10_000  # the oldest are dropped first
_ACTIONS = {"stream.migrating": "replay", "stream.moving": "move", "stream.taken-over": "take-over"}
# logged at debug level: these are frequent under overload, or the client's fault
_DEBUG_CAUSES = frozenset(
    {Break.OVERLOADED, ErrorType.OVERLOADED, ErrorType.INVALID_REQUEST, ErrorType.MODEL_NOT_FOUND}
)
# the messages of other failures come from the engine, and may quote the request
_SAFE_TO_LOG = frozenset({Break.FAULT, Break.FROZEN, Break.GAP})


def _is_unrecoverable(stream: Stream) -> bool:
    """Return whether it could not have been continued: it is not recoverable, or it crashes engines."""
    return stream.error is not None and stream.error[0] in (ErrorType.NOT_RECOVERABLE, ErrorType.POISON)


@dataclass(frozen=True, slots=True)
class _Migration:
    """A migration in progress away from `launch`; `since` is by the loop's clock."""

    action: str
    launch: str
    break_kind: Break | None
    since: float


class StreamMetrics(StreamObserver):
    """`tokens` counts the tokens of ended attempts."""

    def __init__(self, context: GatewayContext, table: RoutingTable) -> None:
        self._context = context
        self._table = table
        self._metrics = context.metrics
        self.impacts = FaultImpactTracker(context, table)
        self.tokens = 0
        self._moves: dict[str, _Migration] = {}
        self._lines: deque[tuple[str, str, dict[str, Any]]] = deque(maxlen=MAX_QUEUED_LINES)

    def first_token(self, stream: Stream) -> None:
        if stream.state.epoch.attempt == 1 and stream.state.epoch.term == 1:
            self._metrics.add(of.FIRST_TOKEN, max(0.0, time.time() - stream.started_ms / 1000.0))

    def attempt_ended(self, attempt: Attempt) -> None:
        self.tokens += attempt.upstream.frames.count

    # streams
    def announced(self, stream: Stream, event: ev.Announce) -> None:
        if action := _ACTIONS.get(event.kind):
            if event.cause == Break.GAP:
                self._metrics.count(of.SEQUENCE_GAPS)
                self._metrics.count(of.BROKEN, Break.GAP)
            break_kind = Break(event.cause) if event.cause else None
            self._moves.setdefault(stream.id, _Migration(action, event.launch, break_kind, self._context.now()))
            self._log("debug" if event.cause in _DEBUG_CAUSES else "info", stream, event, recovery_action=action)
        elif event.kind == "stream.resumed":
            self._on_resumed(stream, event)
        elif event.kind == "stream.failed":
            self._log("debug" if event.cause in _DEBUG_CAUSES else "warning", stream, event, recovery_action="end")
            if event.launch and event.cause in (ErrorType.UNAVAILABLE, ErrorType.POISON):
                self._on_failed_with_launch(stream, event)
        else:
            self._log("debug", stream, event)

    def _on_failed_with_launch(self, stream: Stream, event: ev.Announce) -> None:
        """Count a stream that was not sent again under its last launch, whose fault its event names."""
        break_kind = stream.state.cause
        if break_kind in ev.OWN_BREAKS:
            return
        if (move := self._moves.get(stream.id)) is not None:
            self._moves[stream.id] = _Migration("replay", event.launch, break_kind, move.since)
        elif not _is_unrecoverable(stream):
            _, cause = self._classify_fault(_Migration("replay", event.launch, break_kind, 0.0))
            self.impacts.ended(event.launch, cause, stream.state.committed)

    def _on_resumed(self, stream: Stream, event: ev.Announce) -> None:
        attempt = stream.attempt
        attempts = stream.history.attempts
        self._metrics.count(of.REPLAYED, by=stream.job.prompt_tokens + (attempt.base if attempt else 0))
        if (move := self._moves.pop(stream.id, None)) is None:
            return
        kind, fault = self._classify_fault(move)
        seconds = self._context.now() - move.since
        self._metrics.count(of.MIGRATIONS, kind, "resumed")
        self._metrics.add(of.MIGRATION, seconds, kind)
        silence = attempts[-1].silence if attempts else None
        if silence is not None:
            self._metrics.add(of.GAP, silence, kind)
        self.impacts.resumed(
            move.launch, fault, seconds if silence is None else silence, attempt.base if attempt else 0
        )
        extra: dict[str, Any] = {} if silence is None else {"gap_ms": round(silence * 1000.0, 1)}
        if (notice := self._table.fault_of(move.launch)) is not None:
            extra["fault_id"] = notice.fault_id
        self._log(
            "info", stream, event, fault=fault, recovery_action=move.action, took_ms=round(seconds * 1000.0, 1), **extra
        )

    def closed(self, stream: Stream) -> None:
        state = stream.state
        if not state.owned:
            outcome = "handed-over"
        elif state.phase is Phase.FAILED and stream.error is not None:
            outcome = str(stream.error[0])
        else:
            outcome = str(state.phase).lower()
        self._metrics.count(of.ENDED, outcome)
        if outcome == ErrorType.POISON and (state.launch or stream.placement.launch):  # a refused copy harmed no engine
            self._context.counters["poison"] += 1
        if (move := self._moves.pop(stream.id, None)) is not None:
            kind, fault = self._classify_fault(move)
            if state.phase is Phase.FAILED and state.owned:
                outcome = "failed"
            # a stream that completed while migrating had nothing left to generate
            self._metrics.count(of.MIGRATIONS, kind, "resumed" if outcome == "completed" else outcome)
            if outcome == "completed":
                self.impacts.resumed(move.launch, fault, self._context.now() - move.since, state.committed)
            elif outcome == "failed" and not _is_unrecoverable(stream):
                self.impacts.ended(move.launch, fault, state.committed)
        if state.owned and _is_unrecoverable(stream):
            launch = move.launch if move is not None else stream.placement.launch
            notice = self._table.fault_of(launch)
            self.impacts.bound(launch, notice.reason if notice else Cause.OTHER)

    def list_recovering(self) -> Iterator[tuple[str, str, str]]:
        """Yield the id of each stream that has had no token since a fault, with that fault's launch and cause."""
        causes: dict[tuple[str, str, Break | None], str] = {}  # thousands of streams may share a fault
        for stream_id, move in self._moves.items():
            key = move.action, move.launch, move.break_kind
            if key not in causes:
                _, cause = self._classify_fault(move)
                causes[key] = cause if is_fault(cause) else ""
            if causes[key]:
                yield stream_id, move.launch, causes[key]

    def _classify_fault(self, move: _Migration) -> tuple[str, str]:
        """Return the kind and cause of the fault behind a migration."""
        if move.action == "take-over":
            return of.GATEWAY_LOST, "gateway-lost"
        notice = self._table.fault_of(move.launch)
        cause = Cause.MOVED if move.action == "move" else cause_of(move.break_kind, notice.reason if notice else "")
        return str(traits(cause).kind), str(cause)

    # faults
    def noticed(self, notice: FaultNotice) -> None:
        """Record how late a fault notice arrived, and how long we kept sending to its launch."""
        self._metrics.count(of.FAULTS, str(parse_cause(notice.reason)))
        self.impacts.noticed(notice.launch, notice.reason, notice.at_ms, notice.fault_id)
        if notice.at_ms:
            self._metrics.add(of.NOTICE, max(0.0, stamp.now_ms() - notice.at_ms) / 1000.0)
            _, last_dispatch_ms = self._table.dispatched.get(notice.launch, (0, 0.0))
            self._metrics.add(of.LAST_REQUEST, max(0.0, last_dispatch_ms - notice.at_ms) / 1000.0)

    # logging
    def _log(self, level: str, stream: Stream, event: ev.Announce, **extra: Any) -> None:
        """Queue a log line with the request, its position and the worker."""
        if not is_enabled(level):
            return
        state = stream.state
        table = self._table
        launch = event.launch or stream.placement.launch
        notice = table.fault_of(launch) if launch else None
        record = table.record(launch) if launch else None
        fields = {
            "request_id": request_of(stream.id) or stream.id,
            "stream": stream.id,
            "term": state.epoch.term,
            "attempt": state.epoch.attempt,
            "launch": launch,
            **record_fields(record),
            "fault_id": notice.fault_id if notice else "",
            "model_revision": stream.placement.revision,
            "adapter": stream.job.adapter,
            "position": state.committed,
            "failure_reason": str(event.cause) or state.lost.partition(":")[0],
            "why": event.message if event.cause in _SAFE_TO_LOG else "",
            **extra,
        }
        if not self._lines:
            asyncio.get_running_loop().call_soon(self._write)
        self._lines.append(
            (level, event.kind, {key: value for key, value in fields.items() if value not in ("", None)})
        )

    def _write(self) -> None:
        for _ in range(min(LINES_PER_ITERATION, len(self._lines))):
            level, event, fields = self._lines.popleft()
            getattr(log, level)(event, **fields)
        if self._lines:
            asyncio.get_running_loop().call_soon(self._write)
