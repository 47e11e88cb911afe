"""Measures the service that admitted requests get when a group receives five times the load it can serve.

`unloaded` is a closed loop with one client per slot. `overloaded` has Poisson arrivals at five times the resulting
request rate. `goodput` is the tokens per second of completed requests, `speed` the median token rate within one, and
`amplification` the engine attempts per admitted request.
"""

from __future__ import annotations

import asyncio
import json
import random
import sys
import tempfile
import time
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

from bench.load import StreamClient, ask
from bench.report import make_report, quantile
from infctl.store.codec import decode
from infctl.store.records import StreamRecord
from tests.support.clusters.cluster import Cluster, running

SLOTS = 32
TOKENS = 40
STEP = 0.05  # seconds
TIMES = 5
WARM = 4.0  # seconds not counted, because the first requests of a phase start and finish together


async def run(args: list[str], *, quick: bool) -> dict[str, Any]:
    seconds = 8.0 if quick else 40.0
    with tempfile.TemporaryDirectory(prefix="infctl-bench-") as folder:
        sim = ("--sim-decode-seconds", str(STEP))
        # two slots are reserved for interactive requests and recovery
        async with running(Path(folder), ("a",), tp=1, sim=sim, maxRunning=SLOTS + 2, maxQueued=SLOTS) as cluster:
            unloaded = await _measured(cluster, seconds, _closed_loop(cluster, seconds))
            rate = TIMES * unloaded["answers_per_s"]
            loaded = await _measured(cluster, seconds, _open_loop(cluster, seconds, rate))
    results = {"unloaded": unloaded, "overloaded": {"asked_per_s": round(rate, 1), **loaded}}
    ratios = {f"overloaded/unloaded.{name}": round(loaded[name] / unloaded[name], 3) for name in ("goodput", "speed")}
    return make_report(results, ["infctl"], ratios)


async def _measured(cluster: Cluster, seconds: float, load: Any) -> dict[str, Any]:
    known = set(await _attempts(cluster))
    began = time.monotonic()
    clients: list[StreamClient] = await load
    whole = [one for one in clients if one.done and not one.faults]
    refused = [one for one in clients if one.faults and " 503 " in one.faults[0]]
    attempts = [n for sid, n in (await _attempts(cluster)).items() if sid not in known]
    first = began + WARM
    last = began + seconds
    ended = sum(first < one.times[-1] <= last for one in whole)
    tokens = sum(n for one in whole for at, n in zip(one.times, one.counts, strict=True) if first < at <= last)
    found = {
        "asked": len(clients),
        "refused": len(refused),
        "broken": len(clients) - len(whole) - len(refused),
        "answers_per_s": round(ended / (last - first), 1),
        "goodput": round(tokens / (last - first), 1),
        "speed": round(quantile([(len(c.times) - 1) / (c.times[-1] - c.times[0]) for c in whole], 0.5), 2),
        "amplification": round(sum(attempts) / max(1, len(attempts)), 3),
    }
    sys.stderr.write(json.dumps(found) + "\n")
    return found


async def _closed_loop(cluster: Cluster, seconds: float) -> list[StreamClient]:
    until = time.monotonic() + seconds
    clients = list[StreamClient]()

    async def again() -> None:
        while time.monotonic() < until:
            await _one(cluster, clients)

    await asyncio.gather(*(again() for _ in range(SLOTS)))
    return clients


async def _open_loop(cluster: Cluster, seconds: float, rate: float) -> list[StreamClient]:
    until = time.monotonic() + seconds
    clients = list[StreamClient]()
    rng = random.Random(5)
    async with asyncio.TaskGroup() as group:
        due = time.monotonic()
        while due < until:
            group.create_task(_one(cluster, clients))
            due += rng.expovariate(rate)
            await asyncio.sleep(max(0.0, due - time.monotonic()))
    return clients


async def _one(cluster: Cluster, clients: list[StreamClient]) -> None:
    at = urlsplit(cluster.url)
    body = {"model": "tiny", "prompt": f"request {len(clients)}", "max_tokens": TOKENS, "temperature": 0}
    raw = ask(at.netloc, {**body, "ignore_eos": True, "stream": True, "return_token_ids": True})
    client = StreamClient(raw, lambda: None)
    clients.append(client)
    await client.run(at.hostname or "", at.port or 0)


async def _attempts(cluster: Cluster) -> dict[str, int]:
    """Return the attempt count of every stream in the store."""
    records = [decode(StreamRecord, kv.value) for kv in (await cluster.store.range(cluster.keys.streams)).kvs]
    return {record.stream: record.attempt for record in records}
