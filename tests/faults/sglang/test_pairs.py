"""A fault in each window of a request on real prefill/decode pairs, with Mooncake over TCP."""

import asyncio

import openai
import pytest
import pytest_asyncio

from infctl.client.drill.run import DrillRun
from infctl.client.local.plan import Engine
from infctl.config.documents.drill import find
from infctl.domain.drill.model import for_slow_engine
from tests.support.clients.stream_client import Seen, until, watch
from tests.support.clusters import pairs as windows
from tests.support.clusters.stream_intents import migrate_stream
from tests.support.engines.real_engine import fast_python, need_mooncake
from tests.support.engines.sglang_site.fault_hooks import hold_at
from tests.support.monitoring.collector import Collector

pytestmark = [
    pytest.mark.faults,
    pytest.mark.sglang,
    pytest.mark.asyncio(loop_scope="module"),
    pytest.mark.timeout(1200),
]

PARSERS = ("--reasoning-parser", "deepseek-r1", "--tool-call-parser", "glm47")


@pytest.fixture(scope="module", autouse=True)
def engine(tmp_path_factory):
    need_mooncake()
    python = fast_python(tmp_path_factory.mktemp("sglang"), fork=True, pairs=True)
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("INFCTL_SGLANG_ENV", str(python.parents[1]))
        yield


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def cluster(tmp_path_factory):
    async with windows.paired(tmp_path_factory.mktemp("pairs"), Engine.SGLANG, "--enable-metrics", *PARSERS) as running:
        yield running


@pytest_asyncio.fixture(loop_scope="module")
async def pairs(cluster):
    yield cluster
    await cluster.settle()


@pytest.mark.long
async def test_pairs_with_a_kv_store(tmp_path_factory, monkeypatch):
    async with Collector() as collector:
        monkeypatch.setenv("OTEL_EXPORTER_OTLP_ENDPOINT", collector.url)
        async with windows.paired(tmp_path_factory.mktemp("store"), Engine.SGLANG, kv_store=True) as pairs:
            await windows.publishing_is_timed(pairs, collector)
            await windows.cancelled_requests_leave_no_orphan(pairs)
            await windows.a_dead_prefill_workers_kv_comes_from_the_store(pairs)


@pytest.mark.long
async def test_halves_span_hosts_and_a_unified_group_takes_over(tmp_path_factory):
    async with windows.paired(tmp_path_factory.mktemp("hosts"), Engine.SGLANG, spanning=True) as pairs:
        await windows.a_unified_group_takes_over_from_halves_on_two_hosts(pairs)


@pytest.mark.long
async def test_the_engine_times_the_transfer(pairs):
    records = await pairs.burst()
    assert all(record.transfer.tokens == len(windows.PROMPT) and record.migrations == 0 for record in records)
    assert any(record.transfer.seconds for record in records)
    assert await pairs.counted("kv_transfers", "mismatched") == 0


@pytest.mark.long
async def test_a_planned_move_prepares_the_other_pair(pairs):
    half = windows.TOKENS // 2
    prompt = list(range(100, 500)) * 6
    expected = await watch(pairs.url, pairs.request(prompt, cache_salt="reference"))
    seen = Seen()
    task = asyncio.create_task(watch(pairs.url, pairs.request(prompt, logit_bias=hold_at(half)), seen))
    await until(lambda: len(seen.ids) >= half, 120, "half of the answer")
    first = await pairs.record(seen, "DECODING")
    await migrate_stream(pairs.store, pairs.keys, seen.stream)
    assert (await task).ids == expected.ids
    assert (await pairs.record(seen, "COMPLETED")).group != first.group
    assert not pairs.logged("slice.failed")


async def test_a_parsed_chat_survives_its_decode_worker(pairs):
    """With tools, GLM's chats get a grammar that only SGLang's chat layer may ask for, on both halves."""
    half = windows.TOKENS // 2
    chat = {
        "model": windows.MODEL,
        "messages": [{"role": "user", "content": "Think."}],
        "tools": [{"type": "function", "function": {"name": "look", "parameters": {"type": "object"}}}],
        "temperature": 0,
        "max_tokens": windows.TOKENS,
        "extra_body": {"min_tokens": windows.TOKENS, "return_token_ids": True},
    }
    reasoning = ""
    tokens = 0
    async with openai.AsyncOpenAI(base_url=f"{pairs.url}/v1", api_key="none", max_retries=0) as client:
        (expected,) = (await client.chat.completions.create(**chat)).choices
        held = {"stream": True, "logit_bias": hold_at(half), "extra_headers": {"x-infctl-group": pairs.decodes[0]}}
        async for chunk in await client.chat.completions.create(**chat, **held):
            reasoning += chunk.choices[0].delta.reasoning_content or ""
            tokens += len(getattr(chunk.choices[0], "token_ids", ()))
            if tokens == half:
                await pairs.kill(pairs.decodes[0])
    assert tokens == windows.TOKENS
    assert reasoning and reasoning == expected.message.reasoning_content


@pytest.mark.long
@pytest.mark.parametrize("name", ["kill-prefill", "cut-kv-transfer", "kill-decode"])
async def test_drill(pairs, name):
    outcome = await DrillRun(for_slow_engine(find(name)), pairs.target, print).play()
    assert [check for check in outcome.checks if not check.holds] == []


@pytest.mark.long
@pytest.mark.parametrize(
    "window",
    [
        windows.a_frozen_transfer_moves_to_another_source,
        windows.a_cut_transfer_moves_to_another_source,
        windows.a_client_that_leaves_frees_both_workers,
        windows.too_little_deadline_is_refused_unless_the_prompt_is_cached,
        windows.a_prefill_worker_dies,
        windows.a_decode_worker_dies_in_the_transfer,
        windows.a_new_pair_with_wrong_answers_gets_no_requests,
    ],
)
async def test_window(pairs, window):
    await window(pairs)


@pytest.mark.long
async def test_a_client_leaves_before_its_prompt_is_computed(pairs):
    await windows.a_client_that_leaves_frees_both_workers(pairs, "hold-prefill")


@pytest.mark.long
async def test_prefill_dies_then_decode_dies(pairs):
    await windows.a_prefill_worker_dies(pairs, "hold-prefill")
    response = Seen()
    half = windows.TOKENS // 2
    task = asyncio.create_task(watch(pairs.url, pairs.request(logit_bias=hold_at(half)), response))
    await until(lambda: len(response.ids) == half, 120, "half of the answer")
    first = await pairs.record(response, "DECODING")
    await pairs.kill(first.group)
    assert (await pairs.moved(task, first)).group != first.group
