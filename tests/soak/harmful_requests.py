"""The faults that clients cause: a prompt that crashes engines, and more load than the engines survive."""

import asyncio
import contextlib
from collections.abc import AsyncIterator

from tests.soak.client import MAX_RETRY_SECONDS, Client, ClientContext
from tests.soak.cluster import wait_for
from tests.soak.schedule import DAEMON_FAULTS, ETCD_OUTAGES, Kind
from tests.soak.settings import NODES, OVERLOAD_CLIENTS, PLAIN_POOL, WAIT_SECONDS
from tests.soak.timeline import Span
from tests.soak.verdict import DISCONNECTED
from tests.soak.workload import Mode, make_plain_cases, make_poison

MAX_POISON_CRASHES = 2  # by docs/concepts/crashes.md, for one that gets no token
UNSTORED_CRASHES = 1  # for each gateway that is killed with the request, before it could store the crash
POISON_REFUSALS = 5  # enough to reach most gateway processes
OVERLOAD_SECONDS = 20.0  # for several restarts

Crashes = dict[str, bool]  # by launch, whether gateways could get its fault notice


@contextlib.asynccontextmanager
async def _record_crashes(context: ClientContext, kind: Kind, pool: str, message: str) -> AsyncIterator[Crashes]:
    """Wait until the pool serves. Then attribute to the fault each launch whose engine logs `message`."""
    cluster = context.cluster
    crashes: Crashes = {}

    async def is_serving() -> bool:
        return any(endpoint.pool == pool for endpoint in (await cluster.read_state()).endpoints.values())

    def note_crashes() -> None:
        timeline = context.report.timeline
        now = Span(context.report.now())
        for node in NODES:
            # Without etcd or the daemon there is no fault notice, so no request is blamed.
            has_notice = not timeline.find(ETCD_OUTAGES, now) and not timeline.find(DAEMON_FAULTS, now, [node])
            for launch in cluster.search_engine_logs(pool, message, [node]) - earlier:
                crashes.setdefault(launch, has_notice)
                injection.launches.add(launch)

    async def follow_logs() -> None:
        while True:
            await asyncio.sleep(1)
            note_crashes()

    async with context.report.locks[pool]:
        await wait_for(is_serving, f"pool/{pool} serves")
    async with context.report.record(kind, pool) as injection:
        earlier = cluster.search_engine_logs(pool, message)
        follower = asyncio.create_task(follow_logs())
        try:
            yield crashes
        finally:
            follower.cancel()
        note_crashes()


async def send_poison(context: ClientContext, pool: str) -> bool:
    """Send a new poison prompt again after every error, until it has been refused several times."""
    report = context.report
    number = len(report.timeline.injections)
    client = Client(context, number)
    refusals = 0
    max_crashes = MAX_POISON_CRASHES
    start = report.now()
    async with _record_crashes(context, Kind.POISON, pool, "a poisonous prompt") as crashes:
        async with asyncio.timeout(WAIT_SECONDS):
            while refusals < POISON_REFUSALS:
                exchange = await client.run_case(make_poison(pool, number), Mode.STREAM)
                refusals += exchange.error == "poison"
                if exchange.error == DISCONNECTED:
                    max_crashes += UNSTORED_CRASHES
                await asyncio.sleep(MAX_RETRY_SECONDS if exchange.error == "unavailable" else 1)
    if sum(crashes.values()) > max_crashes:
        faults = ", ".join(map(str, report.timeline.find(tuple(Kind), Span(start))))
        report.add_problem(f"one poison prompt crashed {list(crashes)} (during {faults})")
    return bool(crashes)


async def send_overload(context: ClientContext) -> bool:
    stop = asyncio.Event()
    cases = enumerate(make_plain_cases(OVERLOAD_CLIENTS))
    async with _record_crashes(context, Kind.OVERLOAD, PLAIN_POOL, "too many running requests") as crashes:
        asyncio.get_running_loop().call_later(OVERLOAD_SECONDS, stop.set)
        await asyncio.gather(*(Client(context, number, retries=True).run([case], 0.1, stop) for number, case in cases))
    return bool(crashes)
