"""Exports spans over OTLP/HTTP, using OpenTelemetry's exporter in a background thread.

Only this module imports opentelemetry, and only when tracing is enabled. The queue is bounded; overflow is counted and
dropped. A collector outage is logged once. Certificates, headers and timeouts come from OTEL_EXPORTER_OTLP_*.
"""

import asyncio
import logging
import threading
from collections.abc import Mapping, Sequence
from typing import Protocol

import structlog
from opentelemetry.exporter.otlp.proto.http.trace_exporter import OTLPSpanExporter
from opentelemetry.sdk.resources import Resource
from opentelemetry.sdk.trace import ReadableSpan
from opentelemetry.sdk.trace.export import BatchSpanProcessor, SpanExporter, SpanExportResult
from opentelemetry.sdk.util.instrumentation import InstrumentationScope
from opentelemetry.trace import Link, SpanContext, SpanKind, Status, StatusCode, TraceFlags

from infctl import __version__

MAX_QUEUED_SPANS = 8192  # spans; one has about a kilobyte
BATCH = 256  # small, because the loop gets the GIL only every 5 ms while the thread encodes
EXPORT_INTERVAL_MS = 1000.0  # ms
FLUSH_SECONDS = 2.0  # seconds to flush at shutdown
_SAMPLED = TraceFlags(TraceFlags.SAMPLED)
_SCOPE = InstrumentationScope("infctl", __version__)
_UNSET_STATUS = Status(StatusCode.UNSET)
_ERROR_CODE = StatusCode.ERROR
log = structlog.get_logger()


class ExportedSpan(Protocol):
    """A finished span, as the gateway records it."""

    @property
    def name(self) -> str: ...
    @property
    def id(self) -> str: ...
    @property
    def parent(self) -> str: ...
    @property
    def start(self) -> float: ...
    @property
    def end(self) -> float: ...
    @property
    def attributes(self) -> Mapping[str, str | int | float | bool]: ...
    @property
    def links(self) -> tuple[str, ...]: ...
    @property
    def failed(self) -> str: ...
    @property
    def entry(self) -> bool: ...


class _CountingExporter(SpanExporter):
    """Counts exported and lost spans and logs collector outages. Runs in the processor's thread."""

    def __init__(self, inner: SpanExporter, endpoint: str) -> None:
        self._inner = inner
        self._endpoint = endpoint
        self._is_failing = False
        self.sent = self.lost = 0

    def export(self, spans: Sequence[ReadableSpan]) -> SpanExportResult:
        try:
            result = self._inner.export(spans)
        except Exception as error:
            log.error("traces.failed", exc_info=error)
            result = SpanExportResult.FAILURE
        succeeded = result is SpanExportResult.SUCCESS
        if succeeded:
            self.sent += len(spans)
            if self._is_failing:
                log.info("traces.sent", endpoint=self._endpoint, lost=self.lost)
        else:
            self.lost += len(spans)
            if not self._is_failing:
                hint = "check that an OTLP/HTTP collector is listening there"
                log.warning("traces.lost", endpoint=self._endpoint, hint=hint)
        self._is_failing = not succeeded
        return result

    def shutdown(self) -> None:
        self._inner.shutdown()


class OtlpExporter:
    """`endpoint` is the full URL. `sent` and `lost` count spans."""

    def __init__(self, endpoint: str, service: str, instance: str) -> None:
        """`instance` names this process among those of the service."""
        # the library logs every failed attempt and dropped span; we log once per outage
        logging.getLogger("opentelemetry").setLevel(logging.CRITICAL)
        self._resource = Resource.create({"service.instance.id": instance, "service.version": __version__}).merge(
            _default_service(service)
        )
        self._counting = _CountingExporter(OTLPSpanExporter(endpoint=endpoint), endpoint)
        self._processor = BatchSpanProcessor(
            self._counting,
            max_queue_size=MAX_QUEUED_SPANS,
            max_export_batch_size=BATCH,
            schedule_delay_millis=EXPORT_INTERVAL_MS,
        )
        self._queued = self._dropped = 0

    @property
    def sent(self) -> int:
        return self._counting.sent

    @property
    def lost(self) -> int:
        return self._counting.lost + self._dropped

    def take(self, trace: str, spans: Sequence[ExportedSpan]) -> None:
        """Queue all of the spans, or drop all of them. Call from the event loop."""
        counting = self._counting
        if self._queued - counting.sent - counting.lost + len(spans) > MAX_QUEUED_SPANS - BATCH:
            self._dropped += len(spans)
            return
        self._queued += len(spans)
        trace_id = int(trace, 16)
        for span in spans:
            self._processor.on_end(self._convert_span(trace_id, span))

    def _convert_span(self, trace: int, span: ExportedSpan) -> ReadableSpan:
        def context(span_id: str, *, remote: bool = False) -> SpanContext:
            return SpanContext(trace, int(span_id, 16), is_remote=remote, trace_flags=_SAMPLED)

        return ReadableSpan(
            span.name,
            context(span.id),
            context(span.parent, remote=span.entry) if span.parent else None,
            self._resource,
            span.attributes,
            links=[Link(context(link)) for link in span.links],
            kind=SpanKind.SERVER if span.entry else SpanKind.INTERNAL,
            status=Status(_ERROR_CODE, span.failed) if span.failed else _UNSET_STATUS,
            start_time=int(span.start * 1e6),
            end_time=int(max(span.start, span.end) * 1e6),
            instrumentation_scope=_SCOPE,
        )

    async def close(self) -> None:
        """Flush queued spans, with a deadline so that a hung collector cannot block shutdown."""
        loop = asyncio.get_running_loop()
        done = asyncio.Event()

        def flush() -> None:
            self._processor.shutdown()  # type: ignore[no-untyped-call]
            if not loop.is_closed():
                loop.call_soon_threadsafe(done.set)

        threading.Thread(target=flush, name="last-traces", daemon=True).start()
        try:
            async with asyncio.timeout(FLUSH_SECONDS):
                await done.wait()
        except TimeoutError:
            log.warning("traces.left", spans=self._queued - self.sent - self._counting.lost)


def _default_service(name: str) -> Resource:
    """Return the default service name, unless OTEL_SERVICE_NAME or OTEL_RESOURCE_ATTRIBUTES sets one."""
    configured = Resource.create({}).attributes.get("service.name", "")
    if configured and not str(configured).startswith("unknown_service"):
        return Resource({})
    return Resource({"service.name": name})
