"""The canary on real SGLang: bfloat16 passes with answers that float32 gave, and damaged weights do not."""

import asyncio
import json
import shutil
from dataclasses import replace
from pathlib import Path

import aiohttp
import pytest
from huggingface_hub import snapshot_download
from msgspec.structs import replace as replace_fields

from infctl.ports.store import Put
from infctl.store.codec import decode, encode
from infctl.store.notifications import notify_hosts
from infctl.store.records.cluster import CANARY_PROMPT, PoolSpec, Restart, Secret
from infctl_daemon.engine import identity
from infctl_daemon.engine.answer_check import SCORE_FIELDS
from infctl_daemon.engine.canary import Canary
from infctl_daemon.engine.client import EngineClient
from tests.faults.node.health_checks import ask, generation, keep_busy, read_known_answer, wait_for_canaries
from tests.faults.sglang.real_groups import spec_of
from tests.support.clusters.noded import CALM, killed, node_cluster
from tests.support.engines.real_engine import REAL_MODEL, SGLANG_MODEL, need_sglang
from tests.support.inputs.canary_prompts import PROMPTS

pytestmark = [pytest.mark.faults, pytest.mark.sglang, pytest.mark.long, pytest.mark.timeout(3600)]

TIMEOUT = 600.0
ENGINE_ARGS = (
    *("--device", "cpu", "--attention-backend", "torch_native", "--sampling-backend", "pytorch"),
    *("--mem-fraction-static", "0.8", "--max-total-tokens", "8000", "--sleep-on-idle"),
)


async def launch(cluster, folder, model, dtype, **settings):
    """Start group a in a pool with the default prompt, in place of its earlier launch."""
    engine = spec_of(folder)
    spec = cluster.spec(tp=1, max_running=64, max_queued=64, **settings)
    spec = replace_fields(
        spec,
        engine="sglang",
        python=engine["python"],
        env=engine["env"],
        model_path=str(model),
        engine_args=[*ENGINE_ARGS, "--dtype", dtype],
        restart=Restart(canary_deadline=TIMEOUT),
    )
    earlier = await cluster.endpoint()
    await cluster.put(cluster.keys.pool_spec("p"), PoolSpec(name="p", model="tiny", canary_prompt=CANARY_PROMPT))
    await cluster.store.txn([], [Put(cluster.keys.group_spec("a"), encode(spec)), *notify_hosts(cluster.keys, spec)])
    if earlier:
        await killed(cluster.noded.pid("a", "main"))
    return await cluster.ready(not_launch=earlier.launch if earlier else "", seconds=TIMEOUT)


async def connect(cluster, http):
    secret = decode(Secret, (await cluster.store.get(cluster.keys.secret("a"))).value)
    return EngineClient(http, None, (await cluster.endpoint()).url, secret.api_key)


def write_damaged(model, folder):
    """Copy the weights, with the two halves of each matrix of one layer swapped, as if shards were mixed up."""
    weights = bytearray((model / "model.safetensors").read_bytes())
    data_start = 8 + int.from_bytes(weights[:8], "little")
    for name, tensor in json.loads(weights[8:data_start]).items():
        if name.startswith("model.layers.2.") and "proj" in name:
            start, end = (data_start + offset for offset in tensor["data_offsets"])
            middle = (start + end) // 2
            weights[start:end] = weights[middle:end] + weights[start:middle]
    folder.mkdir()
    (folder / "model.safetensors").write_bytes(weights)
    shutil.copy(model / "config.json", folder)
    return folder


async def test_bfloat16_passes_and_damaged_weights_fail(tmp_path):
    need_sglang()
    model = Path(snapshot_download(REAL_MODEL, allow_patterns=["*.json", "*.txt", "model.safetensors"]))
    model_identity = identity.identify(str(model))
    # A launch has one prompt, so the forty run beside the daemon's own, each for a pool of its own.
    pools = [PoolSpec(name=f"p{number}", model="m", canary_prompt=prompt) for number, prompt in enumerate(PROMPTS)]
    default_ids = identity.encode(model_identity.tokenizer, CANARY_PROMPT)
    all_right = [None] * 40
    limits = CALM | {"loadsPollSeconds": 2.0, "stallSeconds": 30.0, "leaseTtlSeconds": 120}
    async with (
        node_cluster(tmp_path, limits=limits) as cluster,
        aiohttp.ClientSession(connector=aiohttp.TCPConnector(force_close=True)) as http,
    ):
        await launch(cluster, tmp_path, model, "float32")
        engine = await connect(cluster, http)
        canaries = [Canary(engine, model_identity, pool, "n1", group="float32") for pool in pools]
        assert await asyncio.gather(*(c.check(cluster.store, cluster.keys, TIMEOUT) for c in canaries)) == all_right

        endpoint = await launch(cluster, tmp_path, model, "bfloat16")
        engine = await connect(cluster, http)
        canaries = [replace(canary, engine=engine, group="bfloat16") for canary in canaries]
        assert [await canary.check(cluster.store, cluster.keys, TIMEOUT) for canary in canaries] == all_right
        async with keep_busy(cluster, tokens=24):
            assert await asyncio.gather(*(canary.recheck(TIMEOUT) for canary in canaries)) == all_right
        answers = await asyncio.gather(*(engine.generate(c.input_ids, 8, f"{c.pool.name}-", TIMEOUT) for c in canaries))
        flipped = sum(answer.ids != canary.expected for answer, canary in zip(answers, canaries, strict=True))
        print(f"{flipped} of 40 answers differ by rounding")
        assert flipped
        assert (await cluster.endpoint()).launch == endpoint.launch

        _, scored = await ask(cluster, "/generate", generation(0, 8) | SCORE_FIELDS | {"input_ids": default_ids})
        margins = [row[0][0] - row[1][0] for row in scored["meta_info"]["output_top_logprobs"]]
        print(f"margins of the default prompt: {margins}")
        assert min(margins) > 1

        damaged = write_damaged(model, tmp_path / "damaged")
        status, _ = await ask(cluster, "/update_weights_from_disk", {"model_path": str(damaged)}, admin=True)
        assert status == 200
        notice = await cluster.fault(endpoint.launch, seconds=TIMEOUT)
        assert notice.reason == "canary-failed"
        assert "the pool's known answer" in notice.evidence


async def test_every_replica_computes_every_canary(tmp_path):
    async with node_cluster(tmp_path, limits=CALM) as cluster:

        async def count_prefilled():
            _, body = await ask(cluster, "/v1/loads")
            return [load["total_prefill_uncached_tokens"] for load in body["loads"]]

        await launch(cluster, tmp_path, SGLANG_MODEL, "bfloat16", dp=2)
        prompt = (await read_known_answer(cluster)).input_ids
        before = await count_prefilled()
        await wait_for_canaries(cluster, 4)
        after = await count_prefilled()
        assert min(after[rank] - before[rank] for rank in range(2)) >= 3 * len(prompt)
