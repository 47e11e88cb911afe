"""More load than the simulated engines survive, and the limit that the gateways learn from it."""

import asyncio
import contextlib
import itertools
from collections import Counter

from infctl.store.records.poison import LoadLimitRecord
from tests.support.clients.stream_client import body, watch

SAFE_LOAD = 12


@contextlib.asynccontextmanager
async def clients(urls):
    """Run 32 clients. Yields the count of their outcomes."""
    outcomes = Counter()

    async def send(number):
        for turn in itertools.count():
            request = body(prompt=[20 + number, 20 + turn % 90, 5], tokens=24)
            seen = await watch(urls[number % len(urls)], request, timeout=300)
            outcomes[seen.error["type"] if seen.error else "completed"] += 1
            await asyncio.sleep(0.5 if seen.error else 0)

    async with asyncio.TaskGroup() as group:
        tasks = [group.create_task(send(number)) for number in range(32)]
        yield outcomes
        for task in tasks:
            task.cancel()


async def read_limit(cluster):
    return await cluster.read_record(cluster.keys.load_limits + "tiny.unified", LoadLimitRecord)


async def send_bursts(cluster, groups):
    """Crash the group `a` three times."""
    for turn in range(3):
        await cluster.healthy(*groups)
        await asyncio.sleep(2)
        requests = (body([20 + number, 20 + turn], 40) for number in range(20))
        await asyncio.gather(*(watch(cluster.url, request, group="a") for request in requests))
