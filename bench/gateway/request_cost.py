"""Measures the gateway's CPU per request against sglang-router's, and how long a huge prompt pauses another stream.

`python -m bench.run request_cost [--only cpu|pause] [--rounds N]`

Requests go to `/generate` one at a time on one connection, and ask for one token. The vocabulary has 150,000 tokens.
Both routers route by cache. The paused stream runs on another engine, at 200 tokens/s. `cpu_ms` is the most CPU that
the gateway used between two of its frames, which a busy machine disturbs less than `pause_ms`.

Use a quiet machine: the gateway's periodic work, such as polling the engine, counts for as long as a request takes.
"""

import argparse
import asyncio
import io
import json
import random
import statistics
import sys
import tempfile
import time
from itertools import pairwise
from pathlib import Path
from typing import Any

import aiohttp

from bench.harness import peers, verdict
from bench.harness.long_timeouts import tolerant_cluster
from bench.harness.report import make_report
from infctl.store.codec import decode
from infctl.store.records.cluster import Secret
from infctl_daemon.engine.sim.model import write_model
from tests.support.clients.stream_client import body, until
from tests.support.clusters.cluster import Cluster

VOCABULARY = 150_000
SIM = ("--sim-decode-seconds=0.005", "--sim-first-token-seconds=0.001", "--sim-prefill-rate=1e9",
       "--max-total-tokens=20000000", "--chunked-prefill-size=2000000")  # fmt: skip
SIZES = {16: (50, 3.0), 120_000: (4, 1.0)}  # by prompt tokens: requests in a round, and the target


async def run(args: list[str], *, quick: bool) -> dict[str, Any]:
    parser = argparse.ArgumentParser()
    parser.add_argument("--only", choices=["cpu", "pause"])
    parser.add_argument("--rounds", type=int, default=1 if quick else 5)
    options, _ = parser.parse_known_args(args)
    report = make_report({}, ["infctl", "sglang_router"]) | {"verdicts": []}
    with tempfile.TemporaryDirectory(prefix="infctl-bench-") as folder:
        _write_model(Path(folder) / "model")
        async with (
            tolerant_cluster(Path(folder), ("a", "b"), sim=SIM) as cluster,
            aiohttp.ClientSession(raise_for_status=True, headers={"content-type": "application/json"}) as http,
        ):
            if why := peers.absent("sglang-router"):
                report["versions"]["sglang_router"] = f"absent: {why}"
            elif options.only != "pause":
                await _compare_cpu(cluster, http, options.rounds, report)
            if options.only != "cpu":
                await _measure_pauses(cluster, http, 20_000 if quick else 1_000_000, options.rounds, report)
    return report


def cpu_seconds(pid: int) -> float:
    """Return the CPU time of all of a process's threads, to the nanosecond, from the clock of clock_getcpuclockid."""
    return time.clock_gettime(~pid << 3 | 2)


def _write_model(folder: Path) -> None:
    write_model(folder, context=2**20)
    tokenizer = json.loads((folder / "tokenizer.json").read_text())
    vocabulary = tokenizer["model"]["vocab"]
    vocabulary |= {f"t{token}": token for token in range(len(vocabulary), VOCABULARY)}
    (folder / "tokenizer.json").write_text(json.dumps(tokenizer))
    config = json.loads((folder / "config.json").read_text())
    (folder / "config.json").write_text(json.dumps(config | {"vocab_size": VOCABULARY}))


def _generate_body(tokens: int) -> dict[str, Any]:
    ids = random.Random(tokens).choices(range(300, VOCABULARY), k=tokens)
    return {"input_ids": ids, "stream": True, "sampling_params": {"max_new_tokens": 1, "temperature": 0}}


async def _post(http: aiohttp.ClientSession, url: str, data: bytes, headers: dict[str, str]) -> None:
    async with http.post(url, data=io.BytesIO(data) if len(data) > 2**20 else data, headers=headers) as response:
        assert b'"error"' not in await response.read()


async def _compare_cpu(cluster: Cluster, http: aiohttp.ClientSession, rounds: int, report: dict[str, Any]) -> None:
    (endpoint,) = await cluster.ready("a")
    secret = await cluster.store.get(cluster.keys.secret("a"))
    assert secret is not None
    key = decode(Secret, secret.value).api_key
    place = peers.Place(cluster.folder, endpoint.url, key, cluster.folder / "model", policy="cache_aware")
    router = await peers.start("sglang-router", place)
    report["versions"][router.name] = router.version

    async def measure_ms(url: str, pids: list[int], data: bytes, count: int) -> float:
        before = sum(map(cpu_seconds, pids))
        for _ in range(count):
            await _post(http, f"{url}/generate", data, {"authorization": f"Bearer {key}"})
        await asyncio.sleep(0.1)  # the last request's records
        return (sum(map(cpu_seconds, pids)) - before) * 1000 / count

    try:
        for tokens, (count, target) in SIZES.items():
            data = json.dumps(_generate_body(tokens)).encode()
            gateway_ms = []
            router_ms = []
            for _ in range(1 + rounds):
                gateway_ms.append(await measure_ms(cluster.url, [cluster.processes["gateway"].pid], data, count))
                router_ms.append(await measure_ms(f"http://127.0.0.1:{router.port}", router.pids["proxy"], data, count))
            del gateway_ms[0], router_ms[0]  # the warm-up
            report["results"][f"{tokens} ids"] = {"infctl_ms": _median(gateway_ms), "router_ms": _median(router_ms)}
            ratios = [gateway / peer for gateway, peer in zip(gateway_ms, router_ms, strict=True)]
            report["verdicts"].append(verdict.judge(f"CPU for {tokens:,} ids / sglang-router's", ratios, target))
    finally:
        router.stop()


async def _measure_pauses(
    cluster: Cluster, http: aiohttp.ClientSession, tokens: int, rounds: int, report: dict[str, Any]
) -> None:
    text = " worker" * tokens
    chat = {"model": "tiny", "messages": [{"role": "user", "content": text}], "max_tokens": 1}
    prompts = {
        "ids": ("/generate", json.dumps(_generate_body(tokens)), {}),
        "resumable ids": ("/generate", json.dumps(_generate_body(tokens)), {"x-infctl-resume": "on"}),
        "text": ("/v1/completions", json.dumps({"model": "tiny", "prompt": text, "max_tokens": 1}), {}),
        "chat": ("/v1/chat/completions", json.dumps(chat), {}),
    }
    frames: list[tuple[float, float]] = []  # the time and the gateway's CPU time

    async def read_stream() -> None:
        url = f"{cluster.url}/v1/completions"
        async with http.post(url, json=body(tokens=500_000), headers={"x-infctl-group": "b"}) as response:
            async for _ in response.content.iter_any():
                frames.append((time.monotonic(), cpu_seconds(cluster.processes["gateway"].pid)))

    for name, (path, data, headers) in prompts.items():
        reading = asyncio.create_task(read_stream())
        pauses_ms = []
        cpu_ms = []
        for _ in range(rounds):
            frames.clear()
            await until(lambda: len(frames) > 3, 30, "the stream flows")
            await _post(http, cluster.url + path, data.encode(), {"x-infctl-group": "a", **headers})
            await asyncio.sleep(0.5)  # freeing the prompt counts too
            pauses_ms.append(1000 * max(after[0] - before[0] for before, after in pairwise(frames)))
            cpu_ms.append(1000 * max(after[1] - before[1] for before, after in pairwise(frames)))
        reading.cancel()
        sys.stderr.write(f"{name}: {_median(pauses_ms)} ms, of which CPU {_median(cpu_ms)}\n")
        report["results"][f"pause by {name}"] = {"pause_ms": _median(pauses_ms), "cpu_ms": _median(cpu_ms)}


def _median(values: list[float]) -> float:
    return round(statistics.median(values), 2)


def table(report: dict[str, Any]) -> str:
    return "\n".join([*(f"{name}: {figures}" for name, figures in report["results"].items()), *verdict.lines(report)])
