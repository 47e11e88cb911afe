"""Faults in the KV transfer of a pair, on the simulator. `tests/faults/sglang/test_pairs.py` runs them on SGLang."""

import pytest
import pytest_asyncio

from infctl.client.local.plan import Engine
from tests.support import pairs as windows

pytestmark = [pytest.mark.faults, pytest.mark.asyncio(loop_scope="module"), pytest.mark.timeout(300)]


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def pairs(tmp_path_factory):
    async with windows.paired(tmp_path_factory.mktemp("pairs"), Engine.SIM, "--sim-prefill-rate", "20000") as cluster:
        yield cluster


@pytest.mark.parametrize(
    "window",
    [
        windows.a_frozen_transfer_moves_to_another_source,
        windows.a_cut_transfer_moves_to_another_source,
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


@pytest.mark.long
async def test_the_kv_of_a_dead_prefill_worker_comes_from_the_store(tmp_path_factory):
    async with windows.paired(tmp_path_factory.mktemp("store"), Engine.SIM, kv_store=True) as cluster:
        await windows.a_dead_prefill_workers_kv_comes_from_the_store(cluster)


@pytest.mark.long
async def test_halves_span_hosts_and_a_unified_group_takes_over(tmp_path_factory):
    async with windows.paired(tmp_path_factory.mktemp("hosts"), Engine.SIM, spanning=True) as cluster:
        await windows.a_unified_group_takes_over_from_halves_on_two_hosts(cluster)
