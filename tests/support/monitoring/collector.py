"""An OTLP/HTTP trace collector that decodes and stores the spans it receives."""

import gzip
from dataclasses import dataclass, field
from typing import Any

from aiohttp import web
from aiohttp.test_utils import TestServer
from opentelemetry.proto.collector.trace.v1.trace_service_pb2 import ExportTraceServiceRequest
from opentelemetry.proto.trace.v1.trace_pb2 import Status


@dataclass
class ReceivedSpan:
    """A span, ids in hex and times in seconds."""

    name: str
    trace: str
    id: str
    parent: str
    start: float
    end: float
    attributes: dict[str, Any]
    links: list[str]
    failed: str
    kind: int
    service: dict[str, Any] = field(default_factory=dict)


class Collector:
    """`async with Collector() as it`: listens at `it.url`. `refusing` answers with a 400, which nobody tries again."""

    def __init__(self) -> None:
        self.spans: list[ReceivedSpan] = []
        self.raw: list[bytes] = []
        self.refusing = False
        app = web.Application()
        app.router.add_post("/v1/traces", self._take)
        self._server = TestServer(app)

    async def __aenter__(self) -> Collector:
        await self._server.start_server()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._server.close()

    @property
    def url(self) -> str:
        return str(self._server.make_url("")).rstrip("/")

    async def _take(self, request: web.Request) -> web.Response:
        if self.refusing:
            return web.Response(status=400)
        assert request.content_type == "application/x-protobuf"
        body = await request.read()
        if request.headers.get("content-encoding") == "gzip" and body[:2] == b"\x1f\x8b":
            body = gzip.decompress(body)
        self.raw.append(body)
        for resource in ExportTraceServiceRequest.FromString(body).resource_spans:
            service = _decode_attributes(resource.resource.attributes)
            for scope in resource.scope_spans:
                self.spans += [_decode_span(span, service) for span in scope.spans]
        return web.Response(body=b"", content_type="application/x-protobuf")

    def trace(self, named: str) -> list[ReceivedSpan]:
        """Its spans, the earliest first."""
        return sorted((span for span in self.spans if span.trace == named), key=lambda span: span.start)


def _decode_span(span: Any, service: dict[str, Any]) -> ReceivedSpan:
    return ReceivedSpan(
        span.name,
        span.trace_id.hex(),
        span.span_id.hex(),
        span.parent_span_id.hex(),
        span.start_time_unix_nano / 1e9,
        span.end_time_unix_nano / 1e9,
        _decode_attributes(span.attributes),
        [link.span_id.hex() for link in span.links if link.trace_id == span.trace_id],
        span.status.message if span.status.code == Status.STATUS_CODE_ERROR else "",
        span.kind,
        service,
    )


def _decode_attributes(attributes: Any) -> dict[str, Any]:
    return {attribute.key: getattr(attribute.value, attribute.value.WhichOneof("value")) for attribute in attributes}
