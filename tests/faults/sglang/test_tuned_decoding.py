"""Real SGLang with NGRAM speculation, on the stand-ins of `speculation_kernels.py`, and with a long stream interval."""

import asyncio
import shutil

import pytest

from tests.faults.sglang.real_groups import START_S, engine_of, everywhere, scheduler, spec_of
from tests.support.clients.stream_client import body, watch
from tests.support.clusters.cluster import running
from tests.support.clusters.lenient_timers import lenient_timers
from tests.support.engines.real_engine import need_sglang_1
from tests.support.inputs.stateful_requests import KINDS, THINKING_KINDS, ask, held, interrupted
from tests.support.needs import need

pytestmark = [pytest.mark.faults, pytest.mark.sglang, pytest.mark.long, pytest.mark.timeout(1800)]

GREEDY_KINDS = [kind for kind in KINDS | THINKING_KINDS if "seed" not in kind]  # a CPU verifies only greedily


def ngram(draft_tokens):
    return ["--speculative-algorithm", "NGRAM", "--speculative-num-draft-tokens", str(draft_tokens)]


async def tokens_per_step(cluster, group):
    async with await engine_of(cluster, group) as engine, engine.get("/server_info") as response:
        return (await response.json())["internal_states"][0]["avg_spec_accept_length"]


async def test_replay_from_ngram_to_ngram_and_to_plain_decoding(tmp_path):
    def cuts(tokens):
        return [*everywhere(tokens), (tokens // 3, 2 * tokens // 3)]

    need_sglang_1()
    need("" if shutil.which("c++") else "SGLang compiles its n-gram corpus: install g++")
    # SGLang charges itself for the memory that other processes take while it compiles
    spec = spec_of(tmp_path, "--mem-fraction-static", "0.8", "--decode-log-interval", "1")
    spec |= {"tp": 1, "own": {"a": ngram(6), "b": ngram(4)}, "restart": {"attempts": 0}}
    async with running(tmp_path, patience=START_S, **spec, **lenient_timers(tmp_path)) as cluster:
        for endpoint in await cluster.ready("a", "b"):
            assert endpoint.capabilities == [
                "chat",
                "frames",
                "grammar",
                "packed_ids",
                "penalties",
                "stop_regex",
                "thinking_budget",
            ]
        # an engine drafts from what it has seen
        await asyncio.gather(*(ask(cluster.url, kind, "b") for kind in GREEDY_KINDS))
        async with interrupted(cluster, "a", GREEDY_KINDS, cuts):
            assert await tokens_per_step(cluster, "a") > 1
            before_replays = await tokens_per_step(cluster, "b")
            (await scheduler(cluster, "a")).kill()
            await held(cluster, "b", len(GREEDY_KINDS))
            assert await tokens_per_step(cluster, "b") > before_replays
            await cluster.apply_groups(["plain"], **spec)
            await cluster.ready("plain", timeout=START_S)
            (await scheduler(cluster, "b")).kill()


async def test_stream_interval_is_no_stall(tmp_path):
    spec = spec_of(tmp_path, "--stream-interval", "2000")  # the tiny model needs that many for seconds of silence
    async with running(tmp_path, ["a"], tp=1, patience=START_S, **spec) as cluster:
        response = await watch(cluster.url, body(tokens=2100), timeout=START_S)
        assert (len(response.ids), len(response.times), response.broken) == (2100, 3, [])
        assert "although its scheduler is running" not in cluster.log("gateway")
