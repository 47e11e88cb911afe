"""Samples requests for tracing and exports their spans.

Spans are built when a stream ends, never per token. A slow or missing collector delays no request.
"""

import time
from collections.abc import Sequence
from typing import Protocol

import structlog

from infctl.domain.ids import Epoch
from infctl.domain.request.trace_context import TraceParent, in_share, span_of
from infctl_daemon.gateway.routing.table import RoutingTable
from infctl_daemon.gateway.streams.registry import StreamObserver
from infctl_daemon.gateway.streams.stream import Stream
from infctl_daemon.gateway.telemetry.spans import (
    Span,
    attempt_span,
    met_fault,
    spans_of,
    stream_span,
    trace_context_of,
    trace_id,
)

log = structlog.get_logger()


class Exporter(Protocol):
    """Accepts the spans of one trace; never blocks or raises."""

    def take(self, trace: str, spans: Sequence[Span]) -> None: ...


class Tracer(StreamObserver):
    """Follows the client's sampling decision, else samples by `ratio`. Streams that meet a fault are always traced."""

    def __init__(self, exporter: Exporter, ratio: float, table: RoutingTable) -> None:
        self._table = table
        self._exporter = exporter
        self._ratio = ratio

    def is_traced(self, stream: Stream) -> bool:
        parent = stream.caller.trace
        is_sampled = parent.sampled if parent is not None else in_share(trace_id(stream), self._ratio)
        return is_sampled or met_fault(stream)

    def context_for(self, stream: Stream, epoch: Epoch) -> TraceParent:
        """Return the trace context to send to the engine for an attempt."""
        return trace_context_of(stream, epoch, sampled=self.is_traced(stream))

    def closed(self, stream: Stream) -> None:
        if not self.is_traced(stream):
            return
        try:
            self._exporter.take(trace_id(stream), spans_of(stream, self._table))
        except Exception as error:  # tracing must never fail a stream
            log.error("trace.failed", stream=stream.id, exc_info=error)

    def published(self, stream: Stream, epoch: Epoch) -> None:
        """Export an attempt's `publish` span, which became known only after the stream had ended."""
        if self.is_traced(stream):
            span_id = span_of(attempt_span(stream, epoch), "publish")
            self._exporter.take(
                trace_id(stream), [span for span in spans_of(stream, self._table) if span.id == span_id]
            )

    def written(self, stream: Stream, began: float, *, whole: bool) -> None:
        """Export the span of a response that began at `began` (Unix ms); `stream` is the request's first."""
        if not self.is_traced(stream):
            return
        attempts = stream.history.attempts
        root_id = stream_span(stream, attempts[0].epoch.term if attempts else stream.state.epoch.term)
        span = Span("client write", span_of(root_id, "client write", began), root_id, began, time.time() * 1000.0,
                    failed="" if whole else "cut")  # fmt: skip
        self._exporter.take(trace_id(stream), [span])
