"""Measures the engine plugin on real SGLang: its cost to ordinary requests, and the time to restore a grammar.

`python -m bench.run plugin` (needs `make sglang`; SGLANG=0.5.23 selects that version)

Two engines with the tiny model, one with the plugin, take turns at the same sampled requests. The model is so small
that the scheduler's share of a step is far larger than in production. Restoring is the latency of a one-token replay
with 3,000 tokens of JSON, less that of the same cached prompt sent as a new request. The targets are 2 % and 50 ms.
"""

import asyncio
import json
import tempfile
import time
from pathlib import Path
from statistics import median
from typing import Any

import httpx
from tokenizers import Tokenizer

from bench.harness.report import make_report, spread
from tests.conformance import engines
from tests.support.engines.real_engine import SGLANG_MODEL

CARRIED = 3000
TOKENS = 32
ITEM = {"type": "object", "properties": {"id": {"type": "integer"}, "name": {"type": "string"}}}


async def run(args: list[str], *, quick: bool) -> dict[str, Any]:
    started: list[engines.Engine] = []
    with tempfile.TemporaryDirectory(prefix="infctl-bench-") as name:
        try:
            for plugin in (False, True):
                started.append(engines.launch("sglang", SGLANG_MODEL, Path(name), plugin=plugin))
            for engine in started:
                await asyncio.to_thread(engines.wait_up, engine, "/ready", {"main", "detokenizer", "0"})
            async with started[0].client() as without, started[1].client() as loaded:
                restore = [await _restore_ms(loaded) for _ in range(4 if quick else 21)][1:]
                rates = await _rates(without, loaded, 4 if quick else 200)
        finally:
            for engine in started:
                engine.end()
    ratios = [with_plugin / without_plugin for without_plugin, with_plugin in rates]
    results = {
        "tokens_per_s": {name: round(median(rate[i] for rate in rates)) for i, name in enumerate(("without", "with"))},
        "restore_ms": spread(restore),
    }
    return make_report(results, ["sglang", "sglang with the plugin"], {"throughput": round(median(ratios), 3)})


async def _timed(http: httpx.AsyncClient, ids: list[Any], **sampling: Any) -> tuple[float, Any]:
    began = time.perf_counter()
    response = await http.post("/generate", json={"input_ids": ids, "sampling_params": sampling})
    return time.perf_counter() - began, response.raise_for_status().json()


async def _rates(without: httpx.AsyncClient, loaded: httpx.AsyncClient, rounds: int) -> list[tuple[float, float]]:
    """Return each round's tokens per second without and with the plugin. The order alternates."""
    prompts = [[20 + row, 30, 40] for row in range(engines.MAX_RUNNING)]
    rates = []
    for number in range(rounds + 1):
        seconds = {}
        for http in (without, loaded) if number % 2 else (loaded, without):
            seconds[http], _ = await _timed(http, prompts, max_new_tokens=TOKENS, temperature=0.7, ignore_eos=True)
        rates.append((len(prompts) * TOKENS / seconds[without], len(prompts) * TOKENS / seconds[loaded]))
    return rates[1:]


async def _restore_ms(http: httpx.AsyncClient) -> float:
    text = json.dumps([{"id": number, "name": f"the worker {number}"} for number in range(CARRIED)])
    ids = [20, *Tokenizer.from_file(str(SGLANG_MODEL / "tokenizer.json")).encode(text).ids[:CARRIED]]
    sampling = {"max_new_tokens": 1, "json_schema": json.dumps({"type": "array", "items": ITEM})}
    new, _ = await _timed(http, ids, **sampling)
    replay, response = await _timed(http, ids, **sampling, custom_params={"infctl_k": CARRIED})
    assert response["meta_info"]["infctl_ack"] == [CARRIED]
    return (replay - new) * 1000
