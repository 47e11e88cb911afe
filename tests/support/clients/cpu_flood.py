"""Overloads a gateway's CPU with requests that cost the client and the engines next to nothing."""

import asyncio
import contextlib
import json
from collections import Counter
from collections.abc import AsyncIterator

import aiohttp

from tests.support.clusters.cluster import Cluster
from tests.support.monitoring.scrape import scrape

# The gateway tokenises a text of this length in its event loop, and then finds that the answer would not fit.
COSTLY = json.dumps({"model": "tiny", "prompt": "a,1" * 6000, "max_tokens": 100_000}).encode()


@contextlib.asynccontextmanager
async def flood(url: str, clients: int = 150) -> AsyncIterator[Counter[str]]:
    """Yield the answers so far, by error code."""
    codes: Counter[str] = Counter()

    async def keep_sending(http: aiohttp.ClientSession) -> None:
        while True:
            async with http.post(f"{url}/v1/completions", data=COSTLY) as response:
                codes[(await response.json())["error"]["code"]] += 1
            if response.status == 503:
                await asyncio.sleep(float(response.headers["retry-after"]))

    async with aiohttp.ClientSession(connector=aiohttp.TCPConnector(limit=0)) as http, asyncio.TaskGroup() as group:
        tasks = [group.create_task(keep_sending(http)) for _ in range(clients)]
        yield codes
        for task in tasks:
            task.cancel()


async def count_blame(cluster: Cluster) -> dict[str, float]:
    """Return every sign that the gateway has held something against an engine."""
    signs = ("stalled_streams", "broken_attempts", "opened_breakers", "migrations", "quarantined", "seen_faults")
    samples = await scrape(cluster.admin)
    counts = {
        "/".join(key): n for key, n in samples.items() if key[0].removeprefix("infctl_gateway_").startswith(signs)
    }
    counts["suspicions"] = len((await cluster.store.range(cluster.keys.suspicions)).kvs)
    return {name: count for name, count in counts.items() if count}
