"""Metrics exposition: both formats, bounded series, and no blocking of the event loop."""

import asyncio
from collections.abc import AsyncIterator, Iterable

import pytest_asyncio
from aiohttp.test_utils import make_mocked_request
from prometheus_client.openmetrics.parser import text_string_to_metric_families as read_openmetrics
from prometheus_client.parser import text_string_to_metric_families as read_text

from infctl.store.records.cluster import Secret
from infctl_daemon.gateway.admin.metrics_collector import GatewayMetricsCollector
from infctl_daemon.runtime.exposition import MAX_SERIES, encode_metrics, metrics_response
from infctl_daemon.runtime.metrics import Catalogue, Family, MetricStore
from tests.support.clusters.in_process import in_process
from tests.support.monitoring.promtool import promtool
from tests.unit.gateway.endpoint_records import endpoint

ODD = 'a "quoted" \\ name\nin two lines'
TEST = Catalogue("test_")
SEEN = TEST.counter("seen_things", "What was seen.", kind=())
HELD = TEST.gauge("held_bytes", "What is held.", unit="bytes")
TOOK = TEST.seconds("took_seconds", "How long it took.")


def families() -> list[Family]:
    metrics = MetricStore()
    metrics.count(SEEN, ODD)
    metrics.count(SEEN, "plain", by=2)
    for seconds in (0.001, 0.3, 1000.0):
        metrics.add(TOOK, seconds)
    return [(SEEN, metrics.rows(SEEN)), (HELD, {(): 1.5}), (TOOK, metrics.rows(TOOK))]


def text_of(metric_families: Iterable[Family], *, openmetrics: bool, most: int = MAX_SERIES) -> str:
    return "".join(encode_metrics(metric_families, openmetrics=openmetrics, max_series=most))


def test_text_and_openmetrics_agree() -> None:
    for openmetrics, read in ((False, read_text), (True, read_openmetrics)):
        by_name = {family.name: family for family in read(text_of(families(), openmetrics=openmetrics))}
        assert {sample.labels["kind"]: sample.value for sample in by_name["test_seen_things"].samples} == {
            ODD: 1,
            "plain": 2,
        }
        assert [sample.value for sample in by_name["test_held_bytes"].samples] == [1.5]
        took = {(sample.name, sample.labels.get("le")): sample.value for sample in by_name["test_took_seconds"].samples}
        assert took["test_took_seconds_bucket", "0.25"] == 1 and took["test_took_seconds_bucket", "0.5"] == 2
        assert took["test_took_seconds_bucket", "+Inf"] == took["test_took_seconds_count", None] == 3
        assert took["test_took_seconds_sum", None] == 1000.301
        assert by_name["test_seen_things"].type == "counter" and by_name["test_took_seconds"].type == "histogram"


def test_excess_series_are_dropped_and_counted() -> None:
    many: list[Family] = [
        (HELD, {(): 1}),
        (SEEN, {(f"{n:03}",): n for n in range(200)}),
        (TOOK, MetricStore().rows(TOOK)),
    ]
    by_name = {family.name: family for family in read_text(text_of(many, openmetrics=False, most=100))}
    assert sum(len(family.samples) for family in by_name.values()) == 100
    assert [sample.labels["kind"] for sample in by_name["test_seen_things"].samples] == [f"{n:03}" for n in range(98)]
    (left_out,) = by_name["infctl_metrics_left_out_series"].samples
    assert left_out.value == 102 + 15


@pytest_asyncio.fixture
async def gateway() -> AsyncIterator[GatewayMetricsCollector]:
    """A gateway that knows a thousand groups."""
    async with in_process() as gateway:
        for n in range(1000):
            record = endpoint(f"chat-{n:04}")
            gateway.table.put_secret(record.group, Secret(launch=record.launch, api_key="k"))
            gateway.table.put_endpoint(record)
        yield gateway.collector


async def test_large_scrape_is_complete_and_yields(
    gateway: GatewayMetricsCollector,
) -> None:
    scrape = asyncio.create_task(metrics_response(make_mocked_request("GET", "/metrics"), gateway.read()))
    iterations = 0
    while not scrape.done():
        iterations += 1
        await asyncio.sleep(0)
    body = scrape.result().body.decode()
    by_name = {family.name: family for family in read_text(body)}
    assert sum(len(family.samples) for family in by_name.values()) <= MAX_SERIES
    assert len(by_name["infctl_gateway_group_streams"].samples) == 1000
    assert {sample.labels["state"]: sample.value for sample in by_name["infctl_gateway_endpoints"].samples}[
        "ready"
    ] == 1000
    assert by_name["infctl_metrics_left_out_series"].samples[0].value == 0
    assert iterations > 2, "no frame waits for all of it"


async def test_counters_start_at_zero(
    gateway: GatewayMetricsCollector,
) -> None:
    by_name = {family.name: family for family in read_text(text_of(gateway.read(), openmetrics=False))}
    moved = {
        (sample.labels["kind"], sample.labels["outcome"]): sample.value
        for sample in by_name["infctl_gateway_migrations"].samples
    }
    assert moved["process", "resumed"] == moved["gateway", "failed"] == 0
    assert sum(sample.value for sample in by_name["infctl_gateway_client_gap_seconds"].samples) == 0


async def test_removed_group_has_no_series(gateway: GatewayMetricsCollector) -> None:
    assert 'group="chat-0007"' in text_of(gateway.read(), openmetrics=False)
    gateway._status.table.delete_endpoint("chat-0007")
    assert 'group="chat-0007"' not in text_of(gateway.read(), openmetrics=False)


async def test_promtool_accepts_the_metrics(gateway: GatewayMetricsCollector) -> None:
    code, output = promtool("check", "metrics", given=text_of(gateway.read(), openmetrics=False))
    assert (code, output) == (0, "")
