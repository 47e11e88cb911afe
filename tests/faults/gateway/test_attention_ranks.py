"""Repeated prompts return to the attention rank that has them cached, on the simulator and on real SGLang."""

import json
import shutil
from pathlib import Path

import pytest

from infctl.domain.routing.cache.prefix import BLOCK
from tests.faults.gateway.cache_decisions import complete, metric, read_feed
from tests.faults.sglang.real_groups import START_S, spec_of
from tests.support.clients.stream_client import until
from tests.support.clusters.cluster import running
from tests.support.clusters.lenient_timers import lenient_timers
from tests.support.network.listeners import open_to_other_hosts

pytestmark = [pytest.mark.faults, pytest.mark.timeout(1800)]

TWO_RANKS = ("--attn-dp-size", "2")
TOKENS = 3 * BLOCK
PROMPTS = [list(range(start, start + TOKENS + 1)) for start in range(300, 310)]


async def check_repeated_prompts(cluster):
    other_url, other_admin = await cluster.spawn_gateway("gw2", "gw2")
    # the first snapshot makes a gateway forget a prompt whose events are still on their way
    await until(lambda: metric(cluster.admin, "kv_feeds"), 60, "the gateway follows the KV events", every=0.2)
    ranks = []
    for number, prompt in enumerate(PROMPTS):
        # spreads them over the ranks
        _, first = await complete(cluster, prompt, headers={"x-infctl-session": str(number)})
        response, second = await complete(cluster, prompt)
        assert (second.replica, response.cached) == (first.replica, TOKENS)
        ranks.append(first.replica)
    assert set(ranks) == {0, 1}

    async def has_all_events():
        _, reply = await read_feed(cluster, "a")
        blocks = sum(len(snapshot["blocks"]) for snapshot in reply["snapshot"])
        return await metric(other_admin, "prefix_index_tokens") == blocks * BLOCK >= TOKENS * len(PROMPTS)

    await until(has_all_events, 60, "the other gateway has the KV events of both ranks", every=0.2)
    for prompt, rank in zip(PROMPTS, ranks, strict=True):
        response, choice = await complete(cluster, prompt, other_url)
        assert (choice.replica, response.cached) == (rank, TOKENS)


async def test_attention_ranks_on_the_simulator(tmp_path):
    async with running(tmp_path, ["a"], sim=TWO_RANKS) as cluster:
        await check_repeated_prompts(cluster)


@pytest.mark.sglang
@pytest.mark.long
async def test_attention_ranks_on_sglang(tmp_path):
    spec = spec_of(tmp_path, *TWO_RANKS, "--max-total-tokens", "8192")
    # SGLang's Llama has no DP attention, and a sleeping rank would hold up the other.
    model = Path(shutil.copytree(spec["modelPath"], tmp_path / "qwen"))
    config = json.loads((model / "config.json").read_text())
    config |= {"architectures": ["Qwen3ForCausalLM"], "model_type": "qwen3"}
    (model / "config.json").write_text(json.dumps(config))
    disabled = set(spec["env"]["SGLANG_DISABLED_MODEL_ARCHS"].split(",")) - {"qwen3"}
    spec["env"]["SGLANG_DISABLED_MODEL_ARCHS"] = ",".join(disabled)
    spec["modelPath"] = str(model)
    spec["sim"] = [argument for argument in spec["sim"] if argument != "--sleep-on-idle"]
    async with running(tmp_path, ["a"], patience=START_S, **spec, **lenient_timers(tmp_path)) as cluster:
        await check_repeated_prompts(cluster)
        assert not open_to_other_hosts(await cluster.tree("a"))
