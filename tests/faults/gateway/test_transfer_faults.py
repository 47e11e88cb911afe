"""Faults in the KV transfer of a pair, on the simulator. `tests/faults/sglang/test_pairs.py` runs them on SGLang."""

import pytest
import pytest_asyncio

from infctl.client.local.paired import cut_transfers
from infctl.client.local.plan import Engine
from infctl.domain.request.trace_context import trace_of
from tests.support.clients.stream_client import until
from tests.support.clusters import pairs as windows
from tests.support.monitoring.collector import Collector

pytestmark = [pytest.mark.faults, pytest.mark.asyncio(loop_scope="module"), pytest.mark.timeout(300)]


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def collector():
    async with Collector() as collector:
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv("OTEL_EXPORTER_OTLP_ENDPOINT", collector.url)
            yield collector


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def pairs(tmp_path_factory, collector):
    async with windows.paired(tmp_path_factory.mktemp("pairs"), Engine.SIM, "--sim-prefill-rate", "20000") as cluster:
        yield cluster


async def test_the_trace_and_explain_show_the_steps_of_a_pair(pairs, collector):
    seen, task, first = await pairs.held()
    cut_transfers(pairs.layout, first.transfer.group, "reset")
    last = await pairs.moved(task, first)
    await pairs.settle()

    def spans(name):
        return [span for span in collector.trace(trace_of(seen.stream)) if span.name == name]

    await until(lambda: len(spans("transfer")) == 2, 60, "the trace")
    sources, rooms = zip(*((record.transfer.group, str(record.transfer.room)) for record in (first, last)), strict=True)
    assert {span.attributes["infctl.group"] for span in spans("prefill")} == set(sources)
    assert {span.attributes["infctl.room"] for span in spans("transfer")} == set(rooms)
    page = await pairs.explained(seen)
    assert f"Prefill group/{sources[1]}" in page and "Publish no shared KV store Transfer complete, 64 tokens" in page


@pytest.mark.parametrize(
    "window",
    [
        pytest.param(windows.a_frozen_transfer_moves_to_another_source, marks=pytest.mark.simulated),
        pytest.param(windows.a_cut_transfer_moves_to_another_source, marks=pytest.mark.simulated),
        windows.a_client_that_leaves_frees_both_workers,
        windows.too_little_deadline_is_refused_unless_the_prompt_is_cached,
        windows.a_new_pair_with_wrong_answers_gets_no_requests,
    ],
)
async def test_window(pairs, window):
    try:
        await window(pairs)
    finally:
        await pairs.settle()


async def test_pairs_with_a_kv_store(tmp_path_factory, collector):
    async with windows.paired(tmp_path_factory.mktemp("store"), Engine.SIM, kv_store=True) as cluster:
        await windows.publishing_is_timed(cluster, collector)
        await windows.cancelled_requests_leave_no_orphan(cluster)
        await windows.a_dead_prefill_workers_kv_comes_from_the_store(cluster)


@pytest.mark.simulated
async def test_halves_span_hosts_and_a_unified_group_takes_over(tmp_path_factory):
    async with windows.paired(tmp_path_factory.mktemp("hosts"), Engine.SIM, spanning=True) as cluster:
        await windows.a_unified_group_takes_over_from_halves_on_two_hosts(cluster)
