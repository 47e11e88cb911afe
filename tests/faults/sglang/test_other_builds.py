"""A build of SGLang that differs from the tested ones answers correctly, and lists only what still works."""

import re
import subprocess

import httpx
import pytest
import yaml

from infctl.client.local.plan import Engine, Layout, profile
from infctl_engine import (
    kv_running,
    kv_setup,
    listeners,
    media,
    penalties,
    prefill_cost,
    publish_times,
    replay,
    seeds,
    slices,
    startup,
)
from tests.faults.sglang.real_groups import START_S
from tests.support.clients.stream_client import until
from tests.support.clusters.cluster import running
from tests.support.engines.real_engine import SGLANG_MODEL, SGLANG_PYTHON, fast_start, need_sglang_1

pytestmark = [pytest.mark.faults, pytest.mark.sglang, pytest.mark.timeout(1200)]

ALL = {"chat", "frames", "grammar", "packed_ids", "penalties", "seed", "stop_regex"}
MODULES = (replay, penalties, seeds, startup, listeners, media)
MODULES += (kv_running, kv_setup, prefill_cost, publish_times, slices)
TARGETS = [target for module in MODULES for target in module.HOOKS]
TARGETS.append("managers.tokenizer_manager.TokenizerManager.__init__")
LOST_WITHOUT = {
    "process_req_with_grammar": {"grammar", "penalties", "stop_regex"},
    "get_ready_grammar_requests": {"grammar"},
    "_check_str_based_finish": {"stop_regex"},
    "reset_history": {"penalties"},
    "init_new": {"seed"},
    "_sample_from_probs": {"seed"},
    "TokenizerManager": {"chat", "frames", "packed_ids", "seed"},
}


@pytest.fixture
def overlay(tmp_path):
    """A copy of SGLang whose files are links."""
    need_sglang_1()
    (tmp_path / "overlay").mkdir()
    package = next(SGLANG_PYTHON.parents[1].glob("lib/*/site-packages/sglang"))
    subprocess.run(["cp", "-rs", package, tmp_path / "overlay"], check=True)
    return tmp_path / "overlay"


def edit(overlay, word, pattern, replacement):
    """Replace the pattern in all files that have the word."""
    total = 0
    for file in overlay.rglob("*.py"):
        if word in (text := file.read_text()):
            text, count = re.subn(pattern, replacement, text)
            if count:
                file.unlink()
                file.write_text(text)
            total += count
    assert total, f"SGLang has no {pattern}"


def rename(overlay, name):
    edit(overlay, name, rf"\b{name}\b", f"{name}2")


async def assert_serves_without(overlay, lost, lost_later=""):
    folder = overlay.parent / "cluster"
    sglang = profile(Engine.SGLANG, Layout(folder))
    env = sglang.env | fast_start()
    env["PYTHONPATH"] += f":{overlay}"
    spec = {"engine": "sglang", "python": sglang.python, "modelPath": str(SGLANG_MODEL), "env": env}
    spec |= {"health": {"warmup": False}, "maxRunning": 0}
    async with (
        running(folder, ("a",), tp=1, sim=sglang.args, patience=START_S, **spec) as cluster,
        httpx.AsyncClient(timeout=120, trust_env=False) as client,
    ):
        endpoint = await cluster.endpoint("a")
        assert ALL - set(endpoint.capabilities) == lost, endpoint.plugin_problem
        assert all(capability in endpoint.plugin_problem for capability in lost - {"packed_ids"})
        assert endpoint.max_running > 256
        keys = yaml.safe_load((folder / f"run/keys/{endpoint.launch}.yaml").read_text())
        key = {"authorization": f"Bearer {keys['api-key']}"}
        for sampling in ({"temperature": 0}, {"temperature": 1, "sampling_seed": 7, "frequency_penalty": 1}):
            sampling |= {"max_new_tokens": 20, "ignore_eos": True}
            body = {"input_ids": [100, 101, 102], "sampling_params": sampling}
            direct = await client.post(f"{endpoint.url}/generate", json=body, headers=key)
            served = await client.post(f"{cluster.url}/generate", json=body)
            assert len(served.json()["output_ids"]) == 20
            assert served.json()["output_ids"] == direct.json()["output_ids"]
        if lost_later:
            body["sampling_params"]["top_p"] = 0.5
            assert (await client.post(f"{cluster.url}/generate", json=body)).status_code == 200

            async def is_lost():
                return lost_later not in (await cluster.endpoint("a")).capabilities

            await until(is_lost, 60, f"the loss of {lost_later}")
            assert f"{lost_later}: a hook has failed" in (await cluster.endpoint("a")).plugin_problem
        assert not await cluster.faults()


async def test_another_default_keywords_and_a_moved_import(overlay):
    edit(overlay, "disjoint segments", r'(disjoint segments.",\s+\] = )False', r"\1True")
    call = r"self._sample_from_probs\(\s+probs,\s+sampling_info,\s+positions,\s+(simple_sampling_case=)?"
    by_keyword = "self._sample_from_probs(probs, sampling_info=sampling_info, positions=positions,"
    edit(overlay, "_sample_from_probs", call, f"{by_keyword} simple_sampling_case=")
    rename(overlay, "tool_close_token_ids")
    rename(overlay, "max_top_k")  # the hook reads it only in a batch with a filter
    await assert_serves_without(overlay, {"chat", "packed_ids"}, lost_later="seed")


@pytest.mark.long
@pytest.mark.parametrize("target", TARGETS)
async def test_a_renamed_target_costs_only_its_capabilities(overlay, target):
    *_, owner, method = target.split(".")
    name = owner if method in ("__init__", "serve") else method  # other libraries have these names too
    rename(overlay, name)
    await assert_serves_without(overlay, LOST_WITHOUT.get(name, set()))
