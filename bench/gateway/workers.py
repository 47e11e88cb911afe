"""Measures a gateway under the streams of a busy decode node, with default timers.

`python -m bench.run workers [--only steady|share|overload] [--seconds S] [--streams N]`

Streams (default 700) get 20 tokens/s, one in each frame. `--seconds` is the length of each part.

steady    Ten minutes of answers of about 600 tokens, each followed by the next: memory, and false stalls.
share     One process, then two workers, in turns: CPU per token, supervisor included, and each worker's share.
overload  Requests that need more CPU than there is, beside the streams: refusals, and engines that got the blame.

The targets are flat memory, and at most 1.1 times the CPU per token with two workers.
"""

import argparse
import asyncio
import random
import statistics
import tempfile
from collections import Counter
from pathlib import Path
from typing import Any

import aiohttp
import psutil

from bench.gateway.request_cost import cpu_seconds
from bench.harness import peers
from bench.harness.bulk_clients import BulkClients
from bench.harness.report import make_report
from tests.support.clients.cpu_flood import count_blame, flood
from tests.support.clients.stream_client import body, until
from tests.support.clusters.cluster import BIN, Cluster, running
from tests.support.monitoring.scrape import scrape

# With the simulator's own work on 700 streams, a step takes about 50 ms.
SIM = ("--sim-decode-seconds=0.042", "--sim-prefill-rate=1e7", "--max-total-tokens=100000000",
       "--chunked-prefill-size=1000000", "--sim-first-token-seconds=0.0001")  # fmt: skip
SAMPLES = 10
ROUNDS = 5


async def run(args: list[str], *, quick: bool) -> dict[str, Any]:
    parts = {"steady": (_run_steady, 600), "share": (_run_share, 40), "overload": (_run_overload, 30)}
    parser = argparse.ArgumentParser()
    parser.add_argument("--only", choices=parts)
    parser.add_argument("--seconds", type=float, default=2 if quick else 0)
    parser.add_argument("--streams", type=int, default=20 if quick else 700)
    options, _ = parser.parse_known_args(args)
    results = {}
    slots = 4 * options.streams
    for name in [options.only] if options.only else parts:
        run_part, seconds = parts[name]
        with tempfile.TemporaryDirectory(prefix="infctl-bench-") as folder:
            async with running(Path(folder), ("a",), tp=1, sim=SIM, maxRunning=slots, maxQueued=slots) as cluster:
                results[name] = await run_part(cluster, options.streams, options.seconds or seconds)
    return make_report(results, ["infctl"])


async def _run_steady(cluster: Cluster, streams: int, seconds: float) -> dict[str, Any]:
    gateway = psutil.Process(cluster.processes["gateway"].pid)
    outcomes: Counter[str] = Counter()
    rss_mb = []

    async def keep_streaming(http: aiohttp.ClientSession) -> None:
        while True:
            request = body(tokens=random.randint(200, 1000), return_token_ids=False)
            async with http.post(f"{cluster.url}/v1/completions", json=request) as response:
                answer = await response.read()
            if b'"length"' in answer:
                outcomes["completed"] += 1
            else:
                outcomes[answer[-250:].decode(errors="replace")] += 1
                await asyncio.sleep(1.0)

    cpu_before = cpu_seconds(gateway.pid)
    async with aiohttp.ClientSession(connector=aiohttp.TCPConnector(limit=0)) as http, asyncio.TaskGroup() as group:
        clients = [group.create_task(keep_streaming(http)) for _ in range(streams)]
        for _ in range(SAMPLES):
            await asyncio.sleep(seconds / SAMPLES)
            rss_mb.append(round(gateway.memory_info().rss / 1e6, 1))
        cpu = cpu_seconds(gateway.pid) - cpu_before
        tokens = (await scrape(cluster.admin))["infctl_gateway_received_tokens_total",]
        for client in clients:
            client.cancel()
    return {
        "requests": dict(outcomes),
        "tokens_per_s": round(tokens / seconds),
        "us_per_token": round(cpu * 1e6 / max(1, tokens), 1),
        "rss_mb": rss_mb,
        "blame": await count_blame(cluster),
    }


async def _run_share(cluster: Cluster, streams: int, seconds: float) -> dict[str, Any]:
    url, admin = await cluster.spawn_gateway("two", "two", (str(BIN / "infctl-gateway"), "--workers", "2"))

    async def is_ready() -> bool:
        return bool((await cluster.get(f"{admin}/v1/status"))["routable"])

    async def measure_us(url: str, process: str) -> list[float]:
        """Return each process's CPU per token of the whole gateway."""
        pids = peers.tree(cluster.processes[process].pid)
        clients = await BulkClients.start(url, tokens=4000)
        try:
            first = await clients.ask(f"open {streams}")
            before = {pid: cpu_seconds(pid) for pid in pids}
            await asyncio.sleep(seconds / ROUNDS / 2)
            tokens = max(1, (await clients.ask("look"))["tokens"] - first["tokens"])
            return [(cpu_seconds(pid) - before[pid]) * 1e6 / tokens for pid in pids]
        finally:
            await clients.close()

    await until(is_ready, 60, "both workers are ready")
    rounds = [(await measure_us(cluster.url, "gateway"), await measure_us(url, "two")) for _ in range(ROUNDS)]
    return {
        "one_us": round(statistics.median(sum(single) for single, _ in rounds), 1),
        "two_us": round(statistics.median(sum(shared) for _, shared in rounds), 1),
        "ratios": sorted(round(sum(shared) / sum(single), 2) for single, shared in rounds),
        "busier_share": round(statistics.median(max(shared) / sum(shared) for _, shared in rounds), 3),
    }


async def _run_overload(cluster: Cluster, streams: int, seconds: float) -> dict[str, Any]:
    clients = await BulkClients.start(cluster.url, tokens=8000)
    try:
        first = await clients.ask(f"open {streams}")
        async with flood(cluster.url) as codes:
            await asyncio.sleep(seconds)
            last = await clients.ask("look")
        return {
            "answers": dict(codes),
            "streams_left": (await cluster.get(f"{cluster.admin}/v1/status"))["streams"],
            "tokens_per_s": round((last["tokens"] - first["tokens"]) / (last["at"] - first["at"])),
            "blame": await count_blame(cluster),
        }
    finally:
        await clients.close()
