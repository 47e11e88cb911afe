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

import time
from dataclasses import dataclass, field

from infctl.domain.ids import Epoch, request_of
from infctl.domain.request.events import ErrorType
from infctl.domain.request.phases import Phase
from infctl.domain.request.trace_context import TraceParent, span_of, trace_of
from infctl.store.records.transfer import TransferRecord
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
    attempts = list(stream.history.attempts)
    now = time.time() * 1000.0
    clock_offset = now - stream.context.now() * 1000.0  # offset from the loop's clock to Unix time
    # after a takeover, the earlier spans belong to the previous gateway
    term = attempts[0].epoch.term if attempts else state.epoch.term
    is_first_owner = not stream.chain
    sent = attempts[0].began_ms if attempts else now
    arrived = (state.deadline - stream.timeout_seconds) * 1000.0 + clock_offset if is_first_owner else sent
    root_id = stream_span(stream, term)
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
    links = tuple(span_of(stream.id, earlier_term) for earlier_term, _ in stream.chain[-1:])
    spans = [Span("stream", root_id, parent, arrived, now, attributes, links, failed, entry=True)]
    if is_first_owner:
        admitted = max(arrived, stream.started_ms)
        spans.append(Span("queue", span_of(root_id, "queue"), root_id, arrived, admitted))
        spans.append(
            Span("route", span_of(root_id, "route"), root_id, admitted, sent, failed="" if attempts else failed)
        )
        if first_token_ms := next((attempt.first_token_ms for attempt in attempts if attempt.first_token_ms), 0.0):
            spans.append(Span("first token", span_of(root_id, "first token"), root_id, arrived, first_token_ms))
    last_token = stream.last_token_at * 1000.0 + clock_offset if stream.last_token_at else 0.0
    for number, attempt in enumerate(attempts):
        later = attempts[number + 1] if number + 1 < len(attempts) else None
        spans += _attempt_spans(stream, table, root_id, attempt, last_token, now, failed)
        if attempt.left_ms and (later is not None or state.phase is not Phase.COMPLETED):
            spans += _migration_spans(stream, root_id, attempt, later, now, failed)
    return spans


def _attempt_spans(
    stream: Stream,
    table: RoutingTable,
    root_id: str,
    attempt: AttemptRecord,
    last_token: float,
    now: float,
    failed: str,
) -> list[Span]:
    """Return an attempt's spans. `last_token` and `now` apply only to the last attempt."""
    span_id = attempt_span(stream, attempt.epoch)
    cause = _kind_of(attempt.left)
    end = attempt.left_ms or now
    attributes: SpanAttributes = {
        "infctl.attempt": attempt.epoch.attempt,
        "infctl.group": attempt.group,
        "infctl.launch": attempt.launch,
        "infctl.node": attempt.node,
        "infctl.position": attempt.start,
    }
    notice = table.fault_of(attempt.launch) if attempt.left_ms else None
    if notice is not None:
        attributes["infctl.fault_id"] = notice.fault_id
    spans = [
        Span(
            "attempt", span_id, root_id, attempt.began_ms, end, attributes, failed=cause if attempt.left_ms else failed
        )
    ]
    first_token = attempt.first_token_ms or end
    if attempt.transfer is None:
        spans.append(Span("prefill", span_of(span_id, "prefill"), span_id, attempt.began_ms, first_token))
    else:
        spans += _pair_spans(attempt.transfer, span_id, attempt.began_ms, first_token, cause)
    if attempt.first_token_ms:
        last = attempt.last_token_ms if attempt.left_ms else last_token
        spans.append(Span("decode", span_of(span_id, "decode"), span_id, first_token, max(first_token, last)))
    return spans


def _pair_spans(transfer: TransferRecord, attempt: str, began: float, end: float, cause: str) -> list[Span]:
    """Return the spans before a pair's first token. Sending counts as prefill unless the engine reports its time."""
    computed = max(began, min(end, (transfer.done_ms or end) - (transfer.seconds or 0.0) * 1000.0))
    source: SpanAttributes = {"infctl.group": transfer.group, "infctl.launch": transfer.source}
    attributes: SpanAttributes = {"infctl.room": str(transfer.room), "infctl.tokens": transfer.tokens}
    attributes["infctl.timed_by_engine"] = transfer.seconds is not None
    failed = cause if transfer.failed else ""
    spans = [
        Span("prefill", span_of(attempt, "prefill"), attempt, began, computed, source),
        Span("transfer", span_of(attempt, "transfer"), attempt, computed, end, attributes, failed=failed),
    ]
    if transfer.publish_seconds is not None:
        published = computed + transfer.publish_seconds * 1000.0
        spans.append(Span("publish", span_of(attempt, "publish"), attempt, computed, published, source))
    return spans


def _migration_spans(
    stream: Stream, root_id: str, lost: AttemptRecord, later: AttemptRecord | None, now: float, failed: str
) -> list[Span]:
    """Return the spans from `lost` to the next attempt; `later` is None if no worker was found."""
    lost_span_id = attempt_span(stream, lost.epoch)
    span_id = span_of(lost_span_id, "migration")
    if later is None:
        sent = end = now
        failure = failed
    else:
        sent = later.began_ms
        end = later.first_token_ms or later.left_ms or now
        failure = "" if later.first_token_ms else _kind_of(later.left) or failed
    attributes: SpanAttributes = {"infctl.failure_reason": _kind_of(lost.left), "infctl.from": lost.group}
    if later is not None:
        attributes |= {"infctl.to": later.group, "infctl.position": later.start}
    return [
        Span("migration", span_id, root_id, lost.left_ms, end, attributes, (lost_span_id,), failure),
        Span("route", span_of(span_id, "route"), span_id, lost.left_ms, sent),
    ]


def _kind_of(reason: str) -> str:
    """Strip the engine's message, which may quote the request."""
    return reason.partition(":")[0]
