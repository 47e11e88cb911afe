"""Each kind of request that needs the engine plugin, cut at its first, a middle and its last token on real SGLang."""

import os

import pytest

from tests.faults.sglang.real_groups import ALL, START_S, everywhere, scheduler, spec_of
from tests.support.clusters.cluster import running
from tests.support.engines.real_engine import MOONCAKE, fast_start, need_mooncake
from tests.support.inputs.stateful_requests import KINDS, THINKING_KINDS, held, interrupted

pytestmark = [pytest.mark.faults, pytest.mark.sglang, pytest.mark.long, pytest.mark.timeout(1800)]


async def test_two_ranks_continue_from_any_token_and_after_two_migrations(tmp_path):
    def cuts(tokens):
        return [*everywhere(tokens), (tokens // 3, 2 * tokens // 3)]

    kinds = KINDS | THINKING_KINDS
    async with running(tmp_path, patience=START_S, **spec_of(tmp_path)) as cluster:
        first, _ = endpoints = await cluster.ready("a", "b")
        assert [(endpoint.capabilities, endpoint.plugin_problem) for endpoint in endpoints] == [(ALL, "")] * 2
        async with interrupted(cluster, "a", kinds, cuts):
            (await cluster.rank("a", 1)).kill()
            await held(cluster, "b", len(kinds))
            await cluster.ready("a", timeout=START_S, above=first.generation)
            (await cluster.rank("b", 0)).kill()


async def test_a_prefill_decode_pair_continues_from_any_token(tmp_path):
    path = os.pathsep.join([fast_start()["PYTHONPATH"], str(MOONCAKE)])
    env = {"PYTHONPATH": path, "MOONCAKE_PROTOCOL": "tcp", "MC_FORCE_TCP": "1", "SGLANG_CPU_OMP_THREADS_BIND": "0"}
    spec = spec_of(tmp_path, "--disaggregation-transfer-backend", "mooncake", **env, SGLANG_HOST_IP="127.0.0.1")
    need_mooncake()
    without_cuda = dict.fromkeys("ab", ("--disaggregation-decode-retraction-backup", "none"))
    async with running(tmp_path, ()) as cluster:
        no_cache = {"p": ["--disable-radix-cache"]}  # 0.5.23 needs CUDA to send a cached prefix
        await cluster.apply_groups("p", tp=1, role="prefill", own=no_cache, **spec)
        await cluster.apply_groups("ab", tp=1, role="decode", own=without_cuda, **spec)
        endpoints = await cluster.ready(*"pab", timeout=START_S)
        assert [(endpoint.capabilities, endpoint.plugin_problem) for endpoint in endpoints] == [(ALL, "")] * 3
        async with interrupted(cluster, "a", KINDS | THINKING_KINDS, everywhere):
            (await scheduler(cluster, "a")).kill()
