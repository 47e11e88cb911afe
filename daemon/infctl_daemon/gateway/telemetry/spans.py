"""Builds a stream's trace spans from its history, once it has ended.

    stream                        from the request's arrival to its end
    ├─ queue                      until it was admitted
    ├─ route                      until it was sent to a worker
    ├─ first token                from its arrival to the client's first token
    ├─ attempt                    on one worker; parent of the engine's own spans
    │  ├─ prefill                 until the worker's first token; on a pair, until the transfer
    │  ├─ transfer                on a pair: from the complete KV cache to the first token
    │  ├─ publish                 on a pair: from the complete KV cache until it is in the KV store
    │  └─ decode                  until its last one
    ├─ migration                  from losing a worker to the next one's first token; links to the lost attempt
    │  └─ route                   until it was sent to another worker
    └─ client write               a streamed response, from its headers to its last byte

Spans contain no prompts, output or engine messages.
"""

from __future__ import annotations

import time
from dataclasses import dataclass, field

from infctl.domain.ids import Epoch, request_of
from infctl.domain.request.events import ErrorType
from infctl.domain.request.phases import Phase
from infctl.domain.request.trace_context import TraceParent, span_of, trace_of
from infctl.store.transfer_record import TransferRecord
from infctl_daemon.gateway.routing.table import RoutingTable
from infctl_daemon.gateway.streams.history import AttemptRecord
from infctl_daemon.gateway.streams.stream import Stream

SpanAttributes = dict[str, str | int | float | bool]
_FAULTS = frozenset({ErrorType.NOT_RECOVERABLE, ErrorType.POISON, ErrorType.INTERNAL})


@dataclass(frozen=True, slots=True)
class Span:
    """Times are Unix milliseconds; `id`, `parent` and `links` are hex span ids within one trace.

    `failed` is a one-word error. `entry` marks the server span of a client's request.
    """

    name: str
    id: str
    parent: str
    start: float
    end: float
    attributes: SpanAttributes = field(default_factory=dict)
    links: tuple[str, ...] = ()
    failed: str = ""
    entry: bool = False


def trace_id(stream: Stream) -> str:
    """Return the client's trace id, or one derived from the request id."""
    parent = stream.caller.trace
    return parent.trace if parent is not None else trace_of(request_of(stream.id) or stream.id)


def stream_span(stream: Stream, term: int) -> str:
    return span_of(stream.id, term)


def attempt_span(stream: Stream, epoch: Epoch) -> str:
    return span_of(stream.id, epoch.term, epoch.attempt)


def met_fault(stream: Stream) -> bool:
    """Return whether it lost a worker or gateway, or failed through our fault. Planned migrations do not count."""
    state = stream.state
    return state.migrations > 0 or bool(stream.chain) or (stream.error is not None and stream.error[0] in _FAULTS)


def trace_context_of(stream: Stream, epoch: Epoch, *, sampled: bool) -> TraceParent:
    """Return the trace context to send to the engine for an attempt."""
    state = stream.caller.trace.state if stream.caller.trace is not None else ""
    return TraceParent(trace_id(stream), attempt_span(stream, epoch), sampled, state)


def spans_of(stream: Stream, table: RoutingTable) -> list[Span]:
    """Return the spans of a stream that has just ended or moved to another gateway."""
    state = stream.state
    tried = list(stream.history.tried)
    now = time.time() * 1000.0
    ago = now - stream.context.now() * 1000.0  # offset from the loop's clock to Unix time
    # after a takeover, the earlier spans belong to the previous gateway
    term = tried[0].epoch.term if tried else state.epoch.term
    ours = not stream.chain
    arrived = (state.deadline - stream.allowed) * 1000.0 + ago if ours else (tried[0].began_ms if tried else now)
    top = stream_span(stream, term)
    parent = stream.caller.trace.span if stream.caller.trace is not None else ""
    failed = str(stream.error[0]) if stream.error is not None else ""
    attributes: SpanAttributes = {
        "infctl.request_id": request_of(stream.id) or stream.id,
        "infctl.stream": stream.id,
        "infctl.term": term,
        "infctl.contract": stream.contract.value,
        "infctl.migrations": state.migrations,
        "infctl.state": state.phase.value if state.owned else "handed-over",
        "gen_ai.request.model": stream.job.request.model,
        "gen_ai.usage.input_tokens": stream.job.prompt_tokens,
        "gen_ai.usage.output_tokens": len(stream.tokens),
    }
    before = tuple(span_of(stream.id, one) for one, _ in stream.chain[-1:])
    spans = [Span("stream", top, parent, arrived, now, attributes, before, failed, entry=True)]
    if ours:
        admitted = max(arrived, stream.started_ms)
        spans.append(Span("queue", span_of(top, "queue"), top, arrived, admitted))
        sent = tried[0].began_ms if tried else now
        spans.append(Span("route", span_of(top, "route"), top, admitted, sent, failed="" if tried else failed))
        if first := next((one.first_token_ms for one in tried if one.first_token_ms), 0.0):
            spans.append(Span("first token", span_of(top, "first token"), top, arrived, first))
    last_token = stream.last_token_at * 1000.0 + ago if stream.last_token_at else 0.0
    for number, one in enumerate(tried):
        later = tried[number + 1] if number + 1 < len(tried) else None
        spans += _attempt(stream, table, top, one, last_token, now, failed)
        if one.left_ms and (later is not None or state.phase is not Phase.COMPLETED):
            spans += _migration(stream, top, one, later, now, failed)
    return spans


def _attempt(
    stream: Stream, table: RoutingTable, top: str, one: AttemptRecord, last_token: float, now: float, failed: str
) -> list[Span]:
    """Return an attempt's spans. `last_token` and `now` apply only to the last attempt."""
    named = attempt_span(stream, one.epoch)
    why = _kind_of(one.left)
    end = one.left_ms or now
    attributes: SpanAttributes = {
        "infctl.attempt": one.epoch.attempt,
        "infctl.group": one.group,
        "infctl.launch": one.launch,
        "infctl.node": one.node,
        "infctl.position": one.start,
    }
    notice = table.faulted(one.launch) if one.left_ms else None
    if notice is not None:
        attributes["infctl.fault_id"] = notice.fault_id
    spans = [Span("attempt", named, top, one.began_ms, end, attributes, failed=why if one.left_ms else failed)]
    first_token = one.first_token_ms or end
    if one.transfer is None:
        spans.append(Span("prefill", span_of(named, "prefill"), named, one.began_ms, first_token))
    else:
        spans += _on_pair(one.transfer, named, one.began_ms, first_token, why)
    if one.first_token_ms:
        last = one.last_token_ms if one.left_ms else last_token
        spans.append(Span("decode", span_of(named, "decode"), named, first_token, max(first_token, last)))
    return spans


def _on_pair(transfer: TransferRecord, attempt: str, began: float, end: float, why: str) -> list[Span]:
    """Return the spans before a pair's first token. Sending counts as prefill unless the engine reports its time."""
    computed = max(began, min(end, (transfer.done_ms or end) - (transfer.seconds or 0.0) * 1000.0))
    source: SpanAttributes = {"infctl.group": transfer.group, "infctl.launch": transfer.source}
    moved: SpanAttributes = {"infctl.room": str(transfer.room), "infctl.tokens": transfer.tokens}
    moved["infctl.timed_by_engine"] = transfer.seconds is not None
    failed = why if transfer.failed else ""
    spans = [
        Span("prefill", span_of(attempt, "prefill"), attempt, began, computed, source),
        Span("transfer", span_of(attempt, "transfer"), attempt, computed, end, moved, failed=failed),
    ]
    if transfer.publish_seconds is not None:
        published = computed + transfer.publish_seconds * 1000.0
        spans.append(Span("publish", span_of(attempt, "publish"), attempt, computed, published, source))
    return spans


def _migration(
    stream: Stream, top: str, lost: AttemptRecord, later: AttemptRecord | None, now: float, failed: str
) -> list[Span]:
    """Return the spans from `lost` to the next attempt; `later` is None if no worker was found."""
    left = attempt_span(stream, lost.epoch)
    named = span_of(left, "migration")
    sent = later.began_ms if later is not None else now
    over = (later.first_token_ms or later.left_ms or now) if later is not None else now
    ended = (
        ""
        if later is not None and later.first_token_ms
        else (_kind_of(later.left) if later is not None else "") or failed
    )
    attributes: SpanAttributes = {"infctl.failure_reason": _kind_of(lost.left), "infctl.from": lost.group}
    if later is not None:
        attributes |= {"infctl.to": later.group, "infctl.position": later.start}
    return [
        Span("migration", named, top, lost.left_ms, over, attributes, (left,), ended),
        Span("route", span_of(named, "route"), named, lost.left_ms, sent),
    ]


def _kind_of(left: str) -> str:
    """Strip the engine's message, which may quote the request."""
    return left.partition(":")[0]
