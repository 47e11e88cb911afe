"""Metrics exposition: both formats, bounded series, and no blocking of the event loop."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterable

import pytest_asyncio
from aiohttp.test_utils import make_mocked_request
from prometheus_client.openmetrics.parser import text_string_to_metric_families as read_openmetrics
from prometheus_client.parser import text_string_to_metric_families as read_text

from infctl.store.records import EndpointRecord, Secret
from infctl_daemon.gateway.admin.metrics_collector import GatewayMetricsCollector
from infctl_daemon.runtime.exposition import MOST_SERIES, metrics_response, written
from infctl_daemon.runtime.metrics import Catalogue, Family, MetricStore
from tests.support.clusters.in_process import in_process
from tests.support.monitoring.promtool import promtool

ODD = 'a "quoted" \\ name\nin two lines'
TEST = Catalogue("test_")
SEEN = TEST.counter("seen_things", "What was seen.", kind=())
HELD = TEST.gauge("held_bytes", "What is held.", unit="bytes")
TOOK = TEST.seconds("took_seconds", "How long it took.")


def families() -> list[Family]:
    book = MetricStore()
    book.count(SEEN, ODD)
    book.count(SEEN, "plain", by=2)
    for seconds in (0.001, 0.3, 1000.0):
        book.add(TOOK, seconds)
    return [(SEEN, book.rows(SEEN)), (HELD, {(): 1.5}), (TOOK, book.rows(TOOK))]


def text_of(told: Iterable[Family], *, openmetrics: bool, most: int = MOST_SERIES) -> str:
    return "".join(written(told, openmetrics=openmetrics, most=most))


def test_both_formats_say_the_same_and_say_what_was_counted() -> None:
    for openmetrics, read in ((False, read_text), (True, read_openmetrics)):
        known = {family.name: family for family in read(text_of(families(), openmetrics=openmetrics))}
        assert {s.labels["kind"]: s.value for s in known["test_seen_things"].samples} == {ODD: 1, "plain": 2}
        assert [s.value for s in known["test_held_bytes"].samples] == [1.5]
        took = {(s.name, s.labels.get("le")): s.value for s in known["test_took_seconds"].samples}
        assert took["test_took_seconds_bucket", "0.25"] == 1 and took["test_took_seconds_bucket", "0.5"] == 2
        assert took["test_took_seconds_bucket", "+Inf"] == took["test_took_seconds_count", None] == 3
        assert took["test_took_seconds_sum", None] == 1000.301
        assert known["test_seen_things"].type == "counter" and known["test_took_seconds"].type == "histogram"


def test_what_is_too_much_is_left_out_and_said() -> None:
    many: list[Family] = [
        (HELD, {(): 1}),
        (SEEN, {(f"{n:03}",): n for n in range(200)}),
        (TOOK, MetricStore().rows(TOOK)),
    ]
    known = {family.name: family for family in read_text(text_of(many, openmetrics=False, most=100))}
    assert sum(len(family.samples) for family in known.values()) == 100
    assert [s.labels["kind"] for s in known["test_seen_things"].samples] == [f"{n:03}" for n in range(98)]
    (left_out,) = known["infctl_metrics_left_out_series"].samples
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


def endpoint(group: str) -> EndpointRecord:
    return EndpointRecord(
        group=group, pool="chat", node="n1", generation=1, launch=f"{group}-aaaaaaaa", url="http://127.0.0.1:1",
        model="m", revision="r", tokenizer="", tokenizer_digest="d", context_length=4096, vocab_size=300,
        max_running=8, max_queued=8,
    )  # fmt: skip


async def test_a_scrape_of_a_thousand_groups_is_complete_and_yields_to_the_loop(
    gateway: GatewayMetricsCollector,
) -> None:
    scrape = asyncio.create_task(metrics_response(make_mocked_request("GET", "/metrics"), gateway.read()))
    turns = 0
    while not scrape.done():
        turns += 1
        await asyncio.sleep(0)
    body = scrape.result().body.decode()
    known = {family.name: family for family in read_text(body)}
    assert sum(len(family.samples) for family in known.values()) <= MOST_SERIES
    assert len(known["infctl_gateway_group_streams"].samples) == 1000
    assert {s.labels["state"]: s.value for s in known["infctl_gateway_endpoints"].samples}["ready"] == 1000
    assert known["infctl_metrics_left_out_series"].samples[0].value == 0
    assert turns > 2, "no frame waits for all of it"


async def test_what_has_not_happened_yet_is_told_as_nothing_so_that_the_first_time_is_a_rise(
    gateway: GatewayMetricsCollector,
) -> None:
    known = {family.name: family for family in read_text(text_of(gateway.read(), openmetrics=False))}
    moved = {(s.labels["kind"], s.labels["outcome"]): s.value for s in known["infctl_gateway_migrations"].samples}
    assert moved["process", "resumed"] == moved["gateway", "failed"] == 0
    assert sum(s.value for s in known["infctl_gateway_client_gap_seconds"].samples) == 0


async def test_a_group_that_left_is_told_no_more(gateway: GatewayMetricsCollector) -> None:
    assert 'group="chat-0007"' in text_of(gateway.read(), openmetrics=False)
    gateway._status.table.delete_endpoint("chat-0007")
    assert 'group="chat-0007"' not in text_of(gateway.read(), openmetrics=False)


async def test_promtool_finds_nothing_wrong_with_names_and_types(gateway: GatewayMetricsCollector) -> None:
    code, said = promtool("check", "metrics", given=text_of(gateway.read(), openmetrics=False))
    assert (code, said) == (0, "")
