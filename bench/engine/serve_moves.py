"""Measures a stall and a drain under `infctl serve` with two replicas, and four streams of 1,500 prompt tokens.

A stall of 4 s may pause them for 6 s, and a drain for a fifth of their joint prefill. Each answer must equal an
uninterrupted run. The other replica has one short stream of its own.

  --sglang   real SGLang on the CPU with SmolLM2-135M in float32, for twelve minutes (default: the simulated engine)
"""

import asyncio
import json
import random
import re
import tempfile
import time
from itertools import pairwise
from pathlib import Path
from typing import Any

from bench.engine.serve import infctl, plan_engine
from bench.harness.report import make_report
from infctl.client.local.ranks import tree
from tests.support.clients.stream_client import Seen, body, until, watch
from tests.support.clusters.moves import flowing

STREAMS = 4
PROMPT_TOKENS = 1500
MAX_TOKENS = 2000  # more than either engine generates before the end
STALL_SECONDS = 4.0
TIMEOUT_SECONDS = 1800.0


async def run(args: list[str], *, quick: bool) -> dict[str, Any]:
    is_real = "--sglang" in args
    with tempfile.TemporaryDirectory(prefix="infctl-bench-") as folder:
        root = Path(folder)
        arguments, _ = plan_engine(root, is_real, "--max-total-tokens", "32768")  # room for all streams
        try:
            output = infctl(root, "serve", *arguments, "--replicas", "2", "--port", "0", "--detach")
            ((model, url),) = re.findall(r"serving (.+) at (\S+)", output)
            results = await _measure(root, model, url, drain_deadline="480s" if is_real else "16s")
        finally:
            infctl(root, "serve", "--stop")
    ratio = results["drain"]["pause_s"] / results["joint_prefill_s"]
    results["met"] = ratio <= 0.2 and results["stall"]["pause_s"] <= 6 and results["equal"] == STREAMS
    engine = "sglang" if is_real else "sim"
    return make_report({"moves": results}, ["infctl", engine], {"drain pause/prefill": round(ratio, 3)})


async def _measure(root: Path, model: str, url: str, drain_deadline: str) -> dict[str, Any]:
    groups = json.loads(infctl(root, "get", "groups", "-o", "json"))["items"]
    source, target = (group["metadata"]["name"] for group in groups)
    scheduler = tree(groups[0]["status"]["pid"]).ranks[0][0]
    prompts = [random.Random(seed).choices(range(100, 500), k=PROMPT_TOKENS) for seed in range(STREAMS)]
    streams = [Seen() for _ in prompts]
    bystander = Seen()

    def start(prompt: list[int], tokens: int, seen: Seen, group: str, **fields: str) -> asyncio.Task[Seen]:
        return asyncio.create_task(
            watch(url, body(prompt, tokens, model=model, **fields), seen, group, TIMEOUT_SECONDS)
        )

    async def summarise(since: float) -> dict[str, float]:
        await flowing(*streams, bystander)
        listing = await asyncio.to_thread(infctl, root, "get", "streams", "-o", "json")
        return {
            "pause_s": max(_longest_pause(seen, since) for seen in streams),
            "bystander_pause_s": _longest_pause(bystander, since),
            "on_source": sum(item["status"]["group"] == source for item in json.loads(listing)["items"]),
        }

    began = time.monotonic()
    tasks = [start(prompt, MAX_TOKENS, seen, source) for prompt, seen in zip(prompts, streams, strict=True)]
    await until(lambda: all(seen.ids for seen in streams), TIMEOUT_SECONDS, "the prompts are prefilled")
    results: dict[str, Any] = {"joint_prefill_s": round(time.monotonic() - began, 1)}
    tasks.append(start([100], 2 * MAX_TOKENS, bystander, target))
    await flowing(*streams, bystander)
    results["before"] = await summarise(time.monotonic())

    began = time.monotonic()
    scheduler.suspend()
    await asyncio.sleep(STALL_SECONDS)
    scheduler.resume()
    results["stall"] = await summarise(began)

    began = time.monotonic()
    await asyncio.to_thread(infctl, root, "drain", f"group/{source}", "--deadline", drain_deadline, "--yes")
    results["drain"] = await summarise(began) | {"took_s": round(time.monotonic() - began, 1)}

    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)
    pairs = list(zip(prompts, streams, strict=True))
    # the salt keeps them from the KV that the slices left
    references = [start(prompt, len(seen.ids), Seen(), target, cache_salt="reference") for prompt, seen in pairs]
    answers = await asyncio.gather(*references)
    results["equal"] = sum(answer.ids == seen.ids for answer, seen in zip(answers, streams, strict=True))
    results["tokens"] = sum(len(seen.ids) for seen in streams)
    return results


def _longest_pause(seen: Seen, since: float) -> float:
    return round(max(later - earlier for earlier, later in pairwise(seen.times) if later > since), 2)
