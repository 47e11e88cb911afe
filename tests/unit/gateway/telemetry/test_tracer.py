"""Trace propagation, sampling and export; an unreachable collector delays no request."""

import asyncio
import threading
from argparse import Namespace
from pathlib import Path
from types import SimpleNamespace

import pytest
from aiohttp import web
from hypothesis import given
from hypothesis import strategies as st
from structlog.testing import capture_logs

from infctl.config.daemons.gateway import GatewayConfig
from infctl.domain.errors import ConfigError
from infctl.domain.ids import Epoch
from infctl.domain.model import Contract
from infctl.domain.request import events as ev
from infctl.domain.request.replay import Sampling
from infctl.domain.request.trace_context import TraceParent, in_share, read_traceparent, trace_of
from infctl_daemon.gateway import cli_tracing as trace_options
from infctl_daemon.gateway.app import Gateway
from infctl_daemon.gateway.cli_tracing import BASE_VARIABLE, TRACES_VARIABLE, TraceSettings, find_traces
from infctl_daemon.gateway.main import main
from infctl_daemon.gateway.request.context import RequestContext
from infctl_daemon.gateway.request.generation import GenerationJob
from infctl_daemon.gateway.telemetry.spans import Span, attempt_span
from infctl_daemon.gateway.telemetry.tracer import Tracer
from infctl_daemon.runtime import otlp
from infctl_daemon.runtime.otlp import OtlpExporter
from tests.support.clients.stream_client import until
from tests.support.clusters.in_process import with_engine
from tests.support.monitoring.collector import Collector
from tests.unit.gateway.byte_tokenizers import TOKENIZER
from tests.unit.gateway.endpoint_records import endpoint
from tests.unit.gateway.fake_streams import PROMPT, REQUEST

PARENT = TraceParent("0af7651916cd43dd8448eb211c80319c", "b7ad6b7169203331", True)


def test_traceparent_parsing() -> None:
    assert read_traceparent(str(PARENT)) == PARENT
    assert read_traceparent(str(PARENT).replace("00-", "cc-", 1) + "-more") == PARENT, "of a later version"
    assert read_traceparent(str(PARENT), "congo=t61") == TraceParent(PARENT.trace, PARENT.span, True, "congo=t61")
    for wrong in ("", "x", str(PARENT).upper(), str(PARENT) + "-more", str(PARENT).replace("00-", "ff-", 1),
                  f"00-{'0' * 32}-{PARENT.span}-01", f"00-{PARENT.trace}-{'0' * 16}-01"):  # fmt: skip
        assert read_traceparent(wrong) is None


@given(st.text(), st.text())
def test_traceparent_cannot_inject_headers(header: str, state: str) -> None:
    parent = read_traceparent(header, state)
    assert parent is None or not {"\r", "\n"} & set(f"{parent}{parent.state}")
    assert not {"\r", "\n"} & set(read_traceparent(str(PARENT), state).state)  # type: ignore[union-attr]


def test_sampling_by_ratio_is_stable() -> None:
    traces = [trace_of(f"r{n}") for n in range(4000)]
    few, more = ({trace for trace in traces if in_share(trace, ratio)} for ratio in (0.1, 0.3))
    assert few < more and 300 < len(few) < 500
    assert all(in_share(trace, 1.0) and not in_share(trace, 0.0) for trace in traces)


@pytest.mark.parametrize("on", [False, True])
async def test_trace_context_reaches_the_engine(on: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    """Without traces of our own the engine's spans are below the client's, else below the attempt's."""
    heads: asyncio.Queue[dict[str, str]] = asyncio.Queue()

    async def generate(request: web.Request) -> web.Response:
        heads.put_nowait(dict(request.headers))
        return web.Response(status=500)

    app = web.Application()
    app.router.add_post("/generate", generate)
    exported: list[Span] = []
    if on:
        exporter = SimpleNamespace(take=lambda trace, spans: exported.extend(spans))
        monkeypatch.setattr(Gateway, "_make_tracer", lambda gateway: Tracer(exporter, 0.0, gateway.table))
    async with with_engine(app, endpoint("a"), TOKENIZER) as gateway:
        caller = RequestContext(trace=TraceParent(PARENT.trace, PARENT.span, True, "congo=t61"))
        job = GenerationJob(REQUEST, PROMPT, Sampling(99), ())
        prepared = SimpleNamespace(
            journal="off",
            blocker="off",
            batch=SimpleNamespace(stream=True),
            arrived_at=gateway.context.now(),
            served=gateway.variants.of("m")[0],
        )
        stream = gateway.dispatcher.admit("r1", job, (Contract.NONE, ""), caller, prepared)
        stream.feed(ev.Started())
        async with asyncio.timeout(20):
            head = await heads.get()
        stream.feed(ev.CancelRequested("test"))
        stream.feed(ev.AbortSettled(stream.state.epoch))
    span = attempt_span(stream, Epoch(1, 1)) if on else PARENT.span
    assert (head["traceparent"], head["tracestate"]) == (f"00-{PARENT.trace}-{span}-01", "congo=t61")
    assert [exported_span.id for exported_span in exported if exported_span.name == "attempt"] == ([span] if on else [])


def span(number: int) -> Span:
    return Span("stream", f"{number + 1:016x}", "", 1000.0 * number, 1000.0 * number + 5)


async def test_collector_outage_is_logged_once(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(otlp, "EXPORT_INTERVAL_MS", 10.0)
    async with Collector() as collector:
        collector.refusing = True
        exporter = OtlpExporter(f"{collector.url}/v1/traces", "gateway", "gw1")
        with capture_logs() as lines:
            for number in range(3):
                exporter.take(PARENT.trace, [span(number)])
                await until(lambda number=number: exporter.lost == number + 1, 20, "the span is lost")
            collector.refusing = False
            exporter.take(PARENT.trace, [span(3)])
            await exporter.close()
        assert [line["event"] for line in lines] == ["traces.lost", "traces.sent"]
        assert [(exported.id, exported.start, exported.end) for exported in collector.spans] == [
            (f"{4:016x}", 3.0, 3.005)
        ]


async def test_hung_collector_drops_spans_without_blocking(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(otlp, "FLUSH_SECONDS", 0.1)
    monkeypatch.setattr(otlp, "MAX_QUEUED_SPANS", 3 * otlp.BATCH)
    monkeypatch.setenv("OTEL_EXPORTER_OTLP_TIMEOUT", "1")

    async def hang(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await released.wait()
        writer.close()

    released = asyncio.Event()
    async with await asyncio.start_server(hang, "127.0.0.1", 0) as server:
        port = server.sockets[0].getsockname()[1]
        exporter = OtlpExporter(f"http://127.0.0.1:{port}/v1/traces", "gateway", "gw1")
        for number in range(otlp.MAX_QUEUED_SPANS + 500):
            exporter.take(PARENT.trace, [span(number)])
        assert exporter.lost >= 500, "what had no room"
        with capture_logs() as lines:
            async with asyncio.timeout(20):
                await exporter.close()
        assert lines[-1]["event"] == "traces.left" and lines[-1]["spans"] > 0
        released.set()
        for thread in threading.enumerate():
            if thread.name == "last-traces":
                await asyncio.to_thread(thread.join, 30)


def flags(endpoint: str | None = None, ratio: float | None = None) -> Namespace:
    return Namespace(traces_endpoint=endpoint, traces_ratio=ratio)


def test_trace_endpoint_settings(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in (BASE_VARIABLE, TRACES_VARIABLE):
        monkeypatch.delenv(name, raising=False)
    assert find_traces(flags(), GatewayConfig()) is None, "off unless somebody asks"
    assert find_traces(flags("http://c:4318"), GatewayConfig()) == TraceSettings("http://c:4318/v1/traces", 1.0)
    monkeypatch.setenv(BASE_VARIABLE, "http://base:4318/")
    assert find_traces(flags(ratio=0.5), GatewayConfig()) == TraceSettings("http://base:4318/v1/traces", 0.5)
    monkeypatch.setenv(TRACES_VARIABLE, "http://own/elsewhere")
    assert find_traces(flags(), GatewayConfig()) == TraceSettings("http://own/elsewhere", 1.0)
    assert find_traces(flags("off"), GatewayConfig()) is None
    for wrong in ("collector:4318", "ftp://c", "http://", "http://c:x", "http://me:secret@c:1"):
        with pytest.raises(ConfigError) as raised:
            find_traces(flags(wrong), GatewayConfig())
        assert raised.value.hint
    with pytest.raises(ConfigError, match="from 0 to 1"):
        find_traces(flags(ratio=2.0), GatewayConfig())


def test_missing_opentelemetry_has_a_hint(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(trace_options, "find_spec", lambda name: None)
    (tmp_path / "gateway.yaml").write_text("endpoints: ['f:1']\ntraces: {endpoint: 'http://c:4318'}\n")
    assert main(["check-config", str(tmp_path / "gateway.yaml")]) == 2
    stderr = capsys.readouterr().err
    assert "OpenTelemetry is not installed" in stderr and "otel extra" in stderr
