"""Measures the shared KV store on real SGLang: the client's gap after a kill, and the cost to requests without a fault.

`python -m bench.run kv_store [--padded]` (needs `make sglang`; downloads SmolLM2-135M-Instruct)

Two clusters of two groups run side by side, one with a store. They take turns at new prompts of 2,000 tokens and of 20.
Then each has its group killed in the middle of an answer to 2,000 tokens. The targets are a gap of at most 0.3 times
that without the store, and a cost of at most 5 %.

SGLang's CPU attention computes a cached prefix's rows and discards them, which no GPU kernel does. Both clusters skip
those rows, unless you pass --padded.
"""

import asyncio
import contextlib
import tempfile
import time
from collections.abc import AsyncIterator
from pathlib import Path
from statistics import median
from typing import Any

from huggingface_hub import snapshot_download
from tokenizers import Tokenizer

from bench.harness.report import make_report
from bench.harness.verdict import interval
from infctl.client.local.plan import Engine, Layout, profile
from tests.support.clients.stream_client import Seen, body, until, watch
from tests.support.clusters.cluster import Cluster, running
from tests.support.clusters.lenient_timers import lenient_timers
from tests.support.engines.real_engine import REAL_MODEL, fast_start
from tests.support.engines.sglang_site.fault_hooks import UNPADDED

PROMPT = 2000
SHORT = 20
TOKENS = 24
ARMS = ("without", "with")


async def run(args: list[str], *, quick: bool) -> dict[str, Any]:
    model = await asyncio.to_thread(snapshot_download, REAL_MODEL, allow_patterns=["*.json", "model.safetensors"])
    notes = " ".join(f"Shelf {number} holds {number * 7 % 31} jars of plum jam." for number in range(PROMPT))
    prompt = Tokenizer.from_file(f"{model}/tokenizer.json").encode(notes).ids[:PROMPT]
    async with contextlib.AsyncExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="infctl-bench-")))
        clusters = {}
        for arm in ARMS:
            clusters[arm] = await stack.enter_async_context(_cluster(folder / arm, model, "--padded" in args))
        for arm, cluster in clusters.items():
            assert all(
                bool(endpoint.kv_identity) == (arm == "with") for endpoint in await cluster.ready("a", "b", timeout=900)
            )
        short, _ = await _measure_cost(clusters, prompt[:SHORT], 2 if quick else 24)
        long, expected_ids = await _measure_cost(clusters, prompt, 1 if quick else 8)
        gaps = {arm: await _gap_ms(cluster, prompt, expected_ids) for arm, cluster in clusters.items()}
    results: dict[str, Any] = {"gap_ms": gaps, "interval_90": {}}
    ratios = {"gap": round(gaps["with"] / gaps["without"], 3)}
    for name, rounds in (("long", long), ("short", short)):
        for index, kind in enumerate(("request", "engine_cpu")):
            results[f"{name}_{kind}_ms"] = {
                arm: round(median(timings[arm][index] for timings in rounds)) for arm in ARMS
            }
            round_ratios = [round(timings["with"][index] / timings["without"][index], 3) for timings in rounds]
            ratios[f"{name}_{kind}"] = round(median(round_ratios), 3)
            results["interval_90"][f"{name}_{kind}"] = interval(round_ratios)
    return make_report(results, ["sglang", "sglang with a KV store"], ratios)


@contextlib.asynccontextmanager
async def _cluster(folder: Path, model: str, padded: bool) -> AsyncIterator[Cluster]:
    """Start a cluster without waiting for its groups. A prefill of many seconds does not count as a stall."""
    folder.mkdir()
    engine = profile(Engine.SGLANG, Layout(folder), model=model)
    async with running(folder, (), **lenient_timers(folder, {"stallSeconds": 50, "leaseTtlSeconds": 60})) as cluster:
        await cluster.apply_groups(
            "ab",
            tp=1,
            engine="sglang",
            python=engine.python,
            modelPath=model,
            maxRunning=4,
            sim=(*engine.args, "--max-total-tokens", "12000", "--mem-fraction-static", "0.5"),  # 4 load at once
            env=engine.env | fast_start() | ({} if padded else {UNPADDED: "1"}),
            pool={"kvStore": {"path": str(folder)}} if folder.name == "with" else {},
            health={"warmup": False},
            restart={"firstDelaySeconds": 500, "maxDelaySeconds": 500},  # loading would take a core from the replay
        )
        yield cluster


async def _measure_cost(clusters: dict[str, Cluster], prompt: list[int], rounds: int) -> tuple[list[Any], list[int]]:
    """Return each round's milliseconds by arm, for the client and of the engine's CPU, and the output."""
    measured = []
    outputs = []
    for number in range(rounds):
        measured.append({})
        group = "ab"[number // 2 % 2]
        salt = f"{len(prompt)} {number}"
        for arm in ARMS[:: 1 if number % 2 else -1]:
            processes = await clusters[arm].tree(group)
            cpu = -sum(sum(process.cpu_times()[:2]) for process in processes)
            began = time.monotonic()
            response = await watch(clusters[arm].url, body(prompt, TOKENS, cache_salt=salt), group=group)
            seconds = time.monotonic() - began
            cpu += sum(sum(process.cpu_times()[:2]) for process in processes)
            assert (len(response.ids), response.cached) == (TOKENS, 0), response
            measured[-1][arm] = seconds * 1000, cpu * 1000
            outputs.append(response.ids)
    assert all(ids == outputs[0] for ids in outputs)
    return measured, outputs[0]


async def _gap_ms(cluster: Cluster, prompt: list[int], expected_ids: list[int]) -> int:
    response = Seen()
    processes = await cluster.tree("a")
    stream = asyncio.create_task(watch(cluster.url, body(prompt, TOKENS), response, group="a"))
    await until(lambda: len(response.ids) >= TOKENS // 2, 180, "half of the answer")
    for process in processes:
        process.kill()
    await stream
    assert response.ids == expected_ids and response.recomputed and not response.broken, response
    return round(max(after - before for before, after in zip(response.times, response.times[1:], strict=False)) * 1000)
