"""Requests with one long prefix spread over groups and attention ranks, and are not held back for its size."""

import asyncio
import contextlib
import itertools
import random
from collections import Counter

import httpx
import pytest
import pytest_asyncio

from infctl_daemon.engine.sim.model import write_model
from tests.faults.gateway.cache_decisions import complete
from tests.support.clients.stream_client import Seen, body, until, watch
from tests.support.clusters.cluster import running
from tests.support.clusters.lenient_timers import lenient_timers
from tests.support.network.net import free_ports

pytestmark = [
    pytest.mark.faults,
    pytest.mark.simulated,
    pytest.mark.asyncio(loop_scope="module"),
    pytest.mark.timeout(240),
]

PREFIX = 20_000
# The prefix takes more than the second of prefill that makes a worker busy, and four copies would not fit.
SIM = ("--sim-prefill-rate", "18000", "--max-total-tokens", "80000")
seeds = itertools.count()


def new_prompt(tokens):
    return random.Random(next(seeds)).choices(range(20, 200), k=tokens)


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def cluster(tmp_path_factory):
    folder = tmp_path_factory.mktemp("shared")
    write_model(folder / "model", context=80_000)
    (port,) = free_ports(1)
    own = {"a": (*SIM, "--attn-dp-size", "4"), "b": (*SIM, "--sim-admin-port", str(port))}
    async with running(folder, tp=1, own=own, maxRunning=256, maxQueued=64, **lenient_timers(folder)) as cluster:
        cluster.fault_port = port
        yield cluster


@contextlib.asynccontextmanager
async def clients(cluster):
    """Yield a function that sends a question about a prefix. The streams are cancelled at the end."""
    tasks = []

    def ask(prefix, group="", tokens=2000):
        seen = Seen()
        tasks.append(asyncio.create_task(watch(cluster.url, body(prefix + new_prompt(40), tokens), seen, group)))
        return seen

    try:
        yield ask
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


async def started(seen):
    await until(lambda: seen.ids, 30, "its first token")
    return seen


async def read_choice(cluster, seen):
    async def recorded():
        record = seen.status and await cluster.stream(seen.stream)
        return record and record.routing

    return await until(recorded, 30, "the request is sent to a worker")


@contextlib.asynccontextmanager
async def stretched_steps(cluster):
    """Keep group b from finishing a step, so that no first token lets another request in."""
    async with httpx.AsyncClient(base_url=f"http://127.0.0.1:{cluster.fault_port}") as http:
        (await http.post("/fault", json={"kind": "slow", "factor": 10_000})).raise_for_status()
        try:
            yield
        finally:
            await http.post("/fault", json={"kind": "clear"})


@pytest.mark.parametrize(("group", "among", "count"), [("", "group", 2), ("a", "replica", 4)])
async def test_a_system_prompt_spreads(cluster, group, among, count):
    prefix = new_prompt(PREFIX)
    async with clients(cluster) as ask:
        streams = [await started(ask(prefix, group)) for _ in range(24)]
        shares = Counter([getattr(await read_choice(cluster, seen), among) for seen in streams])
    assert len(shares) == count and max(shares.values()) <= 24 / count + 2, shares


async def test_an_agent_stays_with_its_cache_beside_a_crowd(cluster):
    prefix = new_prompt(PREFIX)
    context = prefix + new_prompt(2000)
    await complete(cluster, prefix, group="a")
    await complete(cluster, context, group="b")
    async with clients(cluster) as ask:
        await asyncio.gather(*(started(ask(prefix, "b")) for _ in range(12)))
        for _ in range(6):
            context += new_prompt(870)
            assert (await complete(cluster, context))[1].group == "b"


@pytest.mark.parametrize("is_cached", [True, False])
async def test_questions_about_one_text_do_not_wait_for_each_other(cluster, is_cached):
    text = new_prompt(PREFIX)
    if is_cached:
        await complete(cluster, text, group="b")
    async with clients(cluster) as ask, stretched_steps(cluster):
        streams = [ask(text, "b", tokens=1) for _ in range(12)]
        async with asyncio.timeout(15):  # before the step counts as a stall
            for seen in streams:
                assert (await read_choice(cluster, seen)).group == "b"
        assert not any(seen.ids for seen in streams)
