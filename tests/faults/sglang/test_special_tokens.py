"""The gateway equals the real SGLang on a model whose BOS and end tokens only its tokenizer knows.

The same engine loads the KV store's backend, which saves the default suite a start.
"""

import hashlib
import json
import shutil
from functools import partial

import aiohttp
import pytest
import pytest_asyncio

from infctl.client.local.plan import Engine, Layout, profile
from tests.faults.sglang.real_groups import START_S, engine_of
from tests.support.clusters.cluster import running
from tests.support.clusters.kv_store import (
    check_running_prompt_is_evicted_last,
    damaged_blocks_are_misses,
    flush,
    pool_with_store,
)
from tests.support.engines.real_engine import SGLANG_MODEL, fast_start, need_sglang, need_sglang_1

pytestmark = [
    pytest.mark.faults,
    pytest.mark.sglang,
    pytest.mark.asyncio(loop_scope="module"),
    pytest.mark.timeout(1200),
]

CONFIG_END = 1
BOS = 2
TOKENIZER_END = 3
SGLANG_END = 6


def write_model(folder):
    shutil.copytree(SGLANG_MODEL, folder)
    config = json.loads((folder / "tokenizer_config.json").read_text())
    config |= {"tokenizer_class": "LlamaTokenizerFast", "add_bos_token": True, "unk_token": None}
    (folder / "tokenizer_config.json").write_text(json.dumps(config | {"eos_token": "<|system|>"}))
    tokenizer = folder / "tokenizer.json"
    tokenizer.write_text(tokenizer.read_text().replace("<|tool|>", "<|eom_id|>"))  # SGLang stops at it by its name


async def post(http, path, body):
    async with http.post(path, json=body) as response:
        assert response.status == 200, await response.text()
        return await response.json()


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def cluster(tmp_path_factory):
    need_sglang()
    folder = tmp_path_factory.mktemp("special")
    model = folder / "weights"
    write_model(model)
    sglang = profile(Engine.SGLANG, Layout(folder))
    spec = {"engine": "sglang", "python": sglang.python, "modelPath": str(model), "env": sglang.env | fast_start()}
    spec |= {"maxRunning": 8, "health": {"warmup": False}, "pool": pool_with_store(folder)}
    async with running(folder, ("a",), tp=1, sim=sglang.args, patience=START_S, **spec) as started:
        yield started


async def test_kv_store_backend(cluster):
    need_sglang_1()
    await damaged_blocks_are_misses(cluster, cluster.folder, "a", "a", partial(flush, cluster, "a"))
    await check_running_prompt_is_evicted_last(cluster, cluster.folder, "a")
    _, output, _ = await cluster.cli("kv", "status", "-o", "json")
    status = json.loads(output)["items"][0]["status"]
    assert (status["reused"], status["warning"]) == (True, None)


async def test_bos_and_end_tokens_are_the_engines(cluster):
    model = cluster.folder / "weights"
    async with (
        await engine_of(cluster, "a") as engine,
        aiohttp.ClientSession(cluster.url) as gateway,
    ):
        endpoint = await cluster.endpoint("a")
        assert endpoint.eos_ids == [CONFIG_END, TOKENIZER_END, SGLANG_END]
        assert endpoint.tokenizer_digest == hashlib.sha256((model / "tokenizer.json").read_bytes()).hexdigest()
        for special in (True, False):
            body = {"model": "tiny", "prompt": "The worker", "add_special_tokens": special}
            expected = (await post(engine, "/tokenize", body))["tokens"]
            assert (expected[0] == BOS) is special
            assert (await post(gateway, "/tokenize", body))["tokens"] == expected
        for bias in ({}, {TOKENIZER_END: 100}, {SGLANG_END: 100}):
            sampling = {"temperature": 0, "max_new_tokens": 4, "skip_special_tokens": False, "logit_bias": bias}
            body = {"text": "The worker", "sampling_params": sampling}
            expected = await post(engine, "/generate", body)
            actual = await post(gateway, "/generate", body)
            assert (actual["text"], actual["output_ids"]) == (expected["text"], expected["output_ids"])
            assert actual["meta_info"]["prompt_tokens"] == expected["meta_info"]["prompt_tokens"]
