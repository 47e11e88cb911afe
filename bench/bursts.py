"""Counts false migrations: healthy engines get bursts of long prompts, so no stream should move.

`python -m bench.run bursts [--minutes N]`

Short requests run continuously. Every few seconds a burst of uncached 8,000-token prompts is added. Group `a` prefills
one in a second; `slow` needs more than three, which exceeds the stall time.
"""

from __future__ import annotations

import asyncio
import json
import random
import sys
import tempfile
import time
from collections import Counter
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

from bench.load import StreamClient, ask
from bench.report import make_report, spread
from tests.support.clusters.cluster import Cluster, running

LONG = 8000
SLOW = {"slow": ("--sim-prefill-rate", "2500")}
STEADY = 12
ALARMS = ("stream.migrating", "worker.suspected")


async def run(args: list[str], *, quick: bool) -> dict[str, Any]:
    minutes = float(args[args.index("--minutes") + 1]) if "--minutes" in args else 0.1 if quick else 10.0
    rng = random.Random(8)
    clients = list[Timed]()
    with tempfile.TemporaryDirectory(prefix="infctl-bench-") as folder:
        sim = ("--sim-decode-seconds", "0.05", "--max-total-tokens", "1000000")
        async with running(Path(folder), ("a", "slow"), tp=1, sim=sim, own=SLOW) as cluster:
            until = time.monotonic() + 60 * minutes

            async def steady() -> None:
                while time.monotonic() < until:
                    await _one(cluster, clients, rng, 50, rng.randint(50, 300))

            async with asyncio.TaskGroup() as group:
                for _ in range(STEADY):
                    group.create_task(steady())
                while time.monotonic() < until:
                    for _ in range(rng.randint(1, 8)):
                        group.create_task(_one(cluster, clients, rng, LONG, 40))
                    await asyncio.sleep(rng.uniform(2, 20))
            told = Counter(event.kind for event in await cluster.events())
            why = [event.message for event in await cluster.events() if event.kind in ALARMS]
            faults = [notice.reason for notice in await cluster.faults()]
    sys.stderr.write(json.dumps(why[:10]) + "\n")
    long = [c for c in clients if c.prompt == LONG]
    results = {
        "bursts": {
            "minutes": minutes,
            "answers": len(clients),
            "long_prompts": len(long),
            "not_whole": sum(not c.done or bool(c.faults) for c in clients),
            "false_migrations": told["stream.migrating"],
            "suspected": told["worker.suspected"],
            "faults": len(faults),
            "first_token_ms_long": spread([(c.times[0] - c.began) * 1000.0 for c in long if c.times]),
        }
    }
    return make_report(results, ["infctl"])


class Timed(StreamClient):
    """A client that also records its prompt length and start time."""

    def __init__(self, raw: bytes, prompt: int) -> None:
        super().__init__(raw, lambda: None)
        self.prompt = prompt
        self.began = time.monotonic()


async def _one(cluster: Cluster, clients: list[Timed], rng: random.Random, prompt: int, tokens: int) -> None:
    at = urlsplit(cluster.url)
    ids = [rng.randint(300, 500) for _ in range(prompt)]
    body = {"model": "tiny", "prompt": ids, "max_tokens": tokens, "temperature": 0, "ignore_eos": True}
    client = Timed(ask(at.netloc, {**body, "stream": True, "return_token_ids": True}), prompt)
    clients.append(client)
    await client.run(at.hostname or "", at.port or 0)
