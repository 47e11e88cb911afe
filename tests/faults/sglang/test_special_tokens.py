"""The gateway equals the real SGLang on a model whose BOS and end tokens only its tokenizer knows."""

import hashlib
import json
import shutil

import aiohttp
import pytest

from infctl.client.local.plan import Engine, Layout, profile
from tests.faults.sglang.test_engine_faults import START_S, engine_of
from tests.support.cluster import running
from tests.support.real_engine import SGLANG_MODEL, fast_start, need_sglang

pytestmark = [pytest.mark.faults, pytest.mark.sglang, pytest.mark.timeout(1200)]

CONFIG_END, BOS, TOKENIZER_END, SGLANG_END = 1, 2, 3, 6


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


async def test_bos_and_end_tokens_are_the_engines(tmp_path):
    need_sglang()
    model = tmp_path / "weights"
    write_model(model)
    sglang = profile(Engine.SGLANG, Layout(tmp_path))
    spec = {"engine": "sglang", "python": sglang.python, "modelPath": str(model), "env": sglang.env | fast_start()}
    spec |= {"maxRunning": 8, "health": {"warmup": False}}
    async with (
        running(tmp_path, ("a",), tp=1, sim=sglang.args, patience=START_S, **spec) as cluster,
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
