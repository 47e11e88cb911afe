"""A request is one trace, also across a failover, as received by a real OTLP collector."""

import asyncio
from collections.abc import AsyncIterator
from itertools import pairwise

import pytest
import pytest_asyncio

from infctl.domain.request.trace_context import trace_of
from tests.support.clients.stream_client import Seen, body, until, watch
from tests.support.clusters.cluster import BIN, Cluster, running
from tests.support.monitoring.collector import Collector, ReceivedSpan

pytestmark = [pytest.mark.faults, pytest.mark.asyncio(loop_scope="module"), pytest.mark.timeout(240)]

TRACE = "0af7651916cd43dd8448eb211c80319c"
PARENT = "b7ad6b7169203331"
PROMPT = "The secret of the house"
TOKENS = 300  # six seconds: a stream is still in its middle when a machine that stood still gets to the kill
FAST_RESTART = {"restart": {"firstDelaySeconds": 0.3, "maxDelaySeconds": 0.3, "attempts": 1000}}


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def collector() -> AsyncIterator[Collector]:
    async with Collector() as collector:
        yield collector


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def cluster(tmp_path_factory: pytest.TempPathFactory, collector: Collector) -> AsyncIterator[Cluster]:
    """Its gateway keeps no trace by chance: only those that clients want, and those that meet a fault."""
    async with running(
        tmp_path_factory.mktemp("traced"),
        sim=("--sim-decode-seconds", "0.02"),
        gateway=[str(BIN / "infctl-gateway"), "--traces-ratio", "0"],
        daemon_env={"OTEL_EXPORTER_OTLP_ENDPOINT": collector.url},
        **FAST_RESTART,
    ) as cluster:
        yield cluster


async def through_a_fault(cluster: Cluster, headers: dict[str, str]) -> Seen:
    """A stream whose group loses a rank in the middle."""
    await cluster.ready("a", "b")
    seen = Seen()
    rank = await cluster.rank("a", 1)
    task = asyncio.create_task(watch(cluster.url, body(PROMPT, tokens=TOKENS), seen, group="a", headers=headers))
    await until(lambda: len(seen.ids) >= 50 or task.done(), 30, "50 tokens")
    rank.kill()
    await task
    assert len(seen.ids) == TOKENS and seen.done and seen.error is None
    return seen


async def whole_trace(collector: Collector, trace_id: str) -> list[ReceivedSpan]:
    """Once the last of its spans has come, which is the client's."""
    await until(
        lambda: {"stream", "client write"} <= {s.name for s in collector.trace(trace_id)}, 30, f"trace {trace_id}"
    )
    return collector.trace(trace_id)


def find_spans(spans: list[ReceivedSpan], name: str, parent: str = "") -> list[ReceivedSpan]:
    return [span for span in spans if span.name == name and parent in ("", span.parent)]


async def test_a_killed_rank_is_a_migration_in_the_clients_own_trace(cluster: Cluster, collector: Collector) -> None:
    seen = await through_a_fault(cluster, {"traceparent": f"00-{TRACE}-{PARENT}-01"})
    spans = await whole_trace(collector, TRACE)
    (stream,) = find_spans(spans, "stream")
    assert stream.parent == PARENT and not stream.failed and stream.attributes["infctl.request_id"] == seen.stream
    assert stream.attributes["gen_ai.usage.output_tokens"] == TOKENS and stream.attributes["infctl.migrations"] == 1
    assert stream.service["service.name"] == "infctl-gateway" and stream.service["service.instance.id"] == "gw1"
    lost, last = find_spans(spans, "attempt", stream.id)
    assert (lost.attributes["infctl.group"], last.attributes["infctl.group"]) == ("a", "b")
    assert lost.failed and not last.failed and last.attributes["infctl.position"] >= 50
    (migration,) = find_spans(spans, "migration", stream.id)
    assert migration.links == [lost.id], "the migration names the attempt that failed"
    assert (migration.attributes["infctl.from"], migration.attributes["infctl.to"]) == ("a", "b")
    for attempt in (lost, last):
        (prefill,) = find_spans(spans, "prefill", attempt.id)
        (decode,) = find_spans(spans, "decode", attempt.id)
        assert attempt.start == prefill.start <= prefill.end == decode.start < decode.end <= attempt.end + 0.001
    assert lost.end == migration.start < last.start < migration.end == find_spans(spans, "decode", last.id)[0].start
    steps = [find_spans(spans, name, stream.id)[0] for name in ("queue", "route", "attempt")]
    assert all(earlier.end == pytest.approx(later.start, abs=0.002) for earlier, later in pairwise(steps))
    (first,) = find_spans(spans, "first token")
    (write,) = find_spans(spans, "client write")
    assert first.start == stream.start and first.end == find_spans(spans, "prefill", lost.id)[0].end
    assert write.parent == stream.id and not write.failed and write.start < migration.start < write.end
    span_ids = {span.id for span in spans}
    assert len(span_ids) == len(spans) and {span.parent for span in spans} <= span_ids | {PARENT}
    assert not any(b"secret" in raw for raw in collector.raw), "no prompt is in a trace"
    assert not any(seen.text[:12].encode() in raw for raw in collector.raw), "nor an answer"


async def test_unsampled_request_is_traced_only_after_a_fault(cluster: Cluster, collector: Collector) -> None:
    await cluster.ready("a", "b")
    plain = await watch(cluster.url, body(tokens=5))
    unwanted = "1" * 32
    await watch(cluster.url, body(tokens=5), headers={"traceparent": f"00-{unwanted}-{PARENT}-00"})
    seen = await through_a_fault(cluster, {})
    spans = await whole_trace(collector, trace_of(seen.stream))
    assert find_spans(spans, "stream")[0].parent == "" and find_spans(spans, "migration")
    # what is sent later comes later
    assert collector.trace(trace_of(plain.stream)) == collector.trace(unwanted) == []
