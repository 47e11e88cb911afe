"""The faults that clients cause: a prompt that crashes engines, and more load than the engines survive."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator

from tests.soak.client import Client, ClientContext
from tests.soak.cluster import CRASH_ABOVE_RUNNING, wait_for
from tests.soak.schedule import Kind
from tests.soak.settings import PLAIN_POOL, WAIT_SECONDS
from tests.soak.timeline import Injection
from tests.soak.workload import Mode, make_plain_cases, make_poison

MAX_POISON_CRASHES = 4  # by docs/concepts/crashes.md, for one that gets no token
POISON_REFUSALS = 5  # enough to reach most gateway processes
OVERLOAD_CLIENTS = 2 * CRASH_ABOVE_RUNNING + 8  # too many for both replicas
OVERLOAD_SECONDS = 20.0  # for several restarts


@contextlib.asynccontextmanager
async def _record_crashes(context: ClientContext, kind: Kind, pool: str, message: str) -> AsyncIterator[Injection]:
    """Wait until the pool serves. Then attribute to the fault each launch whose engine logs `message`."""
    cluster = context.cluster

    async def is_serving() -> bool:
        return any(endpoint.pool == pool for endpoint in (await cluster.read_state()).endpoints.values())

    async def follow_logs() -> None:
        while True:
            await asyncio.sleep(1)
            injection.launches |= cluster.search_engine_logs(pool, message) - earlier

    async with context.report.locks[pool]:
        await wait_for(is_serving, f"pool/{pool} serves")
    async with context.report.record(kind, pool) as injection:
        earlier = cluster.search_engine_logs(pool, message)
        follower = asyncio.create_task(follow_logs())
        try:
            yield injection
        finally:
            follower.cancel()
        injection.launches |= cluster.search_engine_logs(pool, message) - earlier


async def send_poison(context: ClientContext, pool: str) -> bool:
    """Send a new poison prompt again after every error, until it has been refused several times."""
    report = context.report
    number = len(report.timeline.injections)
    client = Client(context, number)
    refusals = 0
    async with _record_crashes(context, Kind.POISON, pool, "a poisonous prompt") as injection:
        async with asyncio.timeout(WAIT_SECONDS):
            while refusals < POISON_REFUSALS:
                exchange = await client.run_case(make_poison(pool, number), Mode.STREAM)
                refusals += exchange.error == "poison"
                await asyncio.sleep(1)
    if len(injection.launches) > MAX_POISON_CRASHES:
        faults = ", ".join(map(str, report.timeline.find(tuple(Kind), injection)))
        report.add_problem(f"one poison prompt crashed {len(injection.launches)} engines (during {faults})")
    return bool(injection.launches)


async def send_overload(context: ClientContext) -> bool:
    stop = asyncio.Event()
    cases = enumerate(make_plain_cases(OVERLOAD_CLIENTS))
    async with _record_crashes(context, Kind.OVERLOAD, PLAIN_POOL, "too many running requests") as injection:
        asyncio.get_running_loop().call_later(OVERLOAD_SECONDS, stop.set)
        await asyncio.gather(*(Client(context, number, retries=True).run([case], 0.1, stop) for number, case in cases))
    return bool(injection.launches)
