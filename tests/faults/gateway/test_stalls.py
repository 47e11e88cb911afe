"""Slow and frozen workers as a client and an operator see them: no request takes down a pool (R6).

All timers have their defaults, except for a short hang deadline.
"""

import asyncio
import contextlib
import itertools

import aiohttp
import pytest
import pytest_asyncio

from infctl.adapters.free_port import free_ports
from tests.support.clients.stream_client import Seen, body, until, watch
from tests.support.clusters.cluster import running
from tests.support.monitoring.scrape import scrape

pytestmark = [pytest.mark.faults, pytest.mark.simulated, pytest.mark.asyncio(loop_scope="module")]

HANG_SECONDS = 14
PREFILL_RATE = 200  # prompt tokens a second
PAUSE_SECONDS = 7  # seconds; longer than the stall time and a canary's timeout together
FAULT_PORTS = {}  # fault ports, chosen only when the cluster starts
_first_ids = itertools.count(10)


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def shared(tmp_path_factory):
    FAULT_PORTS.update(zip("ab", free_ports(2), strict=True))
    sim = (
        "--sim-decode-seconds",
        "0.02",
        "--sim-prefill-rate",
        str(PREFILL_RATE),
        "--sim-first-use-seconds",
        str(PAUSE_SECONDS),
    )
    chunks = {"a": "-1", "b": "128"}  # a prefills in one step, b in many
    own = {g: ("--sim-admin-port", str(FAULT_PORTS[g]), "--chunked-prefill-size", chunks[g]) for g in "ab"}
    health = {"hangSeconds": HANG_SECONDS, "warmup": False}
    restart = {"firstDelaySeconds": 0.2, "maxDelaySeconds": 0.2}
    async with running(tmp_path_factory.mktemp("stalls"), ()) as cluster:
        await cluster.apply_groups("ab", tp=2, sim=sim, own=own, health=health, restart=restart, enginePlugin=False)
        yield cluster


@pytest_asyncio.fixture(loop_scope="module")
async def cluster(shared):
    await shared.healthy("a", "b")
    return shared


@contextlib.asynccontextmanager
async def no_launch_ends(cluster):
    launches = await cluster.healthy("a", "b")
    yield
    assert await cluster.healthy("a", "b") == launches
    assert not [e for e in await cluster.events("endpoint.published") if "unfit" in e.message]


def prompt_of(seconds):
    """Return a prompt that is in no cache and takes that long to prefill."""
    return [next(_first_ids), *[7] * (seconds * PREFILL_RATE)]


async def running_stream(cluster, group, **more):
    seen = Seen()
    task = asyncio.create_task(watch(cluster.url, body(tokens=250, **more), seen, group=group))
    await until(lambda: len(seen.ids) >= 10, 30, "the stream has tokens")
    return task


async def served_by(cluster, seen):
    """Check that the response is complete; return the group that finished it and the number of its migrations."""
    assert (seen.error, seen.broken, seen.done) == (None, [], True)

    async def finished():
        record = await cluster.stream(seen.stream)
        return record if record and record.state == "COMPLETED" else None

    record = await until(finished, 20, "the stream's record")
    return record.group, record.migrations


async def stalled(cluster, group):
    return (await cluster.status(group)).kill_at


async def test_a_first_use_pause_moves_running_streams_and_ends_no_launch(cluster):
    async with no_launch_ends(cluster):
        stream = await running_stream(cluster, "a")
        penalised = asyncio.create_task(watch(cluster.url, body(tokens=5, repetition_penalty=1.05), group="a"))
        await until(lambda: stalled(cluster, "a"), 20, "the status shows the stall")
        assert await served_by(cluster, await watch(cluster.url, body(tokens=5))) == ("b", 0)
        assert await served_by(cluster, await stream) == ("b", 1)
        assert await served_by(cluster, await penalised) == ("a", 0)

    async def cleared():
        return not await stalled(cluster, "a")

    await until(cleared, 20, "the status shows no stall any more")


async def test_with_every_group_stalled_nothing_moves_and_nothing_is_refused(cluster):
    async with no_launch_ends(cluster):
        chunked = asyncio.create_task(watch(cluster.url, body(tokens=5, repetition_penalty=1.05), group="b"))
        await until(lambda: stalled(cluster, "b"), 20, "b is stalled")
        stream = await running_stream(cluster, "a", repetition_penalty=1.05)  # it cannot be replayed
        long = asyncio.create_task(watch(cluster.url, body(prompt_of(PAUSE_SECONDS), tokens=5), group="a"))
        await until(lambda: stalled(cluster, "a"), 20, "a is stalled")
        await served_by(cluster, await watch(cluster.url, body(tokens=5), group="a"))
        assert await served_by(cluster, await stream) == ("a", 0)
        assert await served_by(cluster, await long) == ("a", 0)
        assert await served_by(cluster, await chunked) == ("b", 0)


@pytest.mark.parametrize("client", ["stays", "leaves"])
async def test_long_prefills_in_one_step_and_in_chunks_end_no_launch(cluster, client):
    async with no_launch_ends(cluster):
        tasks = {
            g: asyncio.create_task(watch(cluster.url, body(prompt_of(PAUSE_SECONDS), tokens=5), group=g)) for g in "ab"
        }
        await until(lambda: stalled(cluster, "a"), 20, "a is stalled")
        for group, task in tasks.items():
            if client == "stays":
                assert await served_by(cluster, await task) == (group, 0)
            else:
                task.cancel()
        await asyncio.gather(*tasks.values(), return_exceptions=True)


async def test_request_past_the_hang_deadline_costs_one_group(cluster):
    a, b = await cluster.healthy("a", "b")
    request = body(prompt_of(2 * HANG_SECONDS), tokens=5, stream=False)
    headers = {"x-infctl-group": "a"}
    async with (
        aiohttp.ClientSession() as http,
        http.post(f"{cluster.url}/v1/completions", json=request, headers=headers) as response,
    ):
        error = (await response.json())["error"]
    assert (error["type"], error["retryable"]) == ("unavailable", True)
    (notice,) = await until(cluster.faults, 20, "the fault notice")
    assert (notice.launch, notice.reason) == (a, "hang") and f"hang deadline of {HANG_SECONDS} s" in notice.evidence
    assert (await cluster.healthy("a", "b"))[1] == b
    assert (await cluster.get(cluster.admin + "/v1/status"))["streams"] == 0


async def test_long_prompt_leaves_a_stopped_rank(cluster):
    async with no_launch_ends(cluster):
        rank = await cluster.rank("a", 1)
        seen = Seen()
        rank.suspend()
        task = asyncio.create_task(watch(cluster.url, body(prompt_of(3), tokens=5), seen, group="a"))

        async def moved():
            record = seen.stream and await cluster.stream(seen.stream)
            return record and record.attempt > 1

        await until(moved, 20, "the request has moved")
        rank.resume()
        assert await served_by(cluster, await task) == ("b", 1)


async def test_stream_leaves_a_deadlocked_scheduler_and_a_starting_request_stays(cluster):
    stream = await running_stream(cluster, "a")
    async with aiohttp.ClientSession() as http:
        await http.post(f"http://127.0.0.1:{FAULT_PORTS['a']}/fault", json={"kind": "slow", "factor": 1e5})
    before = await scrape(cluster.admin)
    starting = asyncio.create_task(watch(cluster.url, body(tokens=5), group="a"))
    seen = await stream
    assert (await scrape(cluster.admin)).since(before)["infctl_gateway_broken_attempts_total", "frozen"] == 1
    assert await served_by(cluster, seen) == ("b", 1)
    (moved,) = [e for e in await cluster.events("stream.migrating") if e.subject == f"stream/{seen.stream}"]
    assert moved.message.startswith("frozen"), "it did not wait for the fault notice"
    assert "was not sent again" in (await starting).error["message"]
