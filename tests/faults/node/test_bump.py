"""`infctl bump` fences a launch immediately, even if its daemon is frozen, and no stream is lost."""

import asyncio
import json
import signal
from collections.abc import AsyncIterator
from typing import Any

import pytest
import pytest_asyncio

from tests.support.clients.stream_client import Seen, body, until, watch
from tests.support.clusters.cluster import Cluster, running
from tests.support.clusters.lenient_timers import LIMITS, lenient_timers

pytestmark = [pytest.mark.faults, pytest.mark.asyncio(loop_scope="module"), pytest.mark.timeout(240)]

SIM = ("--sim-load-seconds", "0.1", "--sim-decode-seconds", "0.02")
ENDLESS = 5000  # tokens: no command line is so slow
LEASE = 100  # seconds: no command line is so slow while the daemon stands still


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def cluster(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Cluster]:
    folder = tmp_path_factory.mktemp("bump")
    timers = lenient_timers(folder, LIMITS | {"leaseTtlSeconds": LEASE})
    async with running(folder, ("a", "b"), tp=1, sim=SIM, **timers) as cluster:
        yield cluster


async def start_stream(cluster: Cluster, group: str) -> tuple[asyncio.Task[Seen], Seen]:
    """A stream that has got its first tokens from this group."""
    output = Seen()
    task = asyncio.create_task(watch(cluster.url, body(tokens=ENDLESS), output, group=group, timeout=200))
    await until(lambda: len(output.ids) > 5, 20, "the stream speaks")
    return task, output


async def assert_continues(task: asyncio.Task[Seen], output: Seen) -> None:
    """More tokens come, none is missing or told twice; then its client leaves."""
    count = len(output.ids)
    await until(lambda: len(output.ids) > count + 5, 20, "the stream goes on")
    assert (output.error, output.broken) == (None, [])
    task.cancel()
    await asyncio.gather(task, return_exceptions=True)


async def explain(cluster: Cluster, address: str) -> dict[str, Any]:
    code, out, err = await cluster.cli("explain", address, "-o", "json")
    assert (code, err) == (0, "")
    (document,) = json.loads(out)["items"]
    status: dict[str, Any] = document["status"]
    return status


async def count_dispatched(cluster: Cluster) -> dict[str, int]:
    launches: dict[str, Any] = await cluster.get(cluster.admin + "/v1/launches")
    return {launch: counts["dispatched"] for launch, counts in launches.items()}


async def send_requests(cluster: Cluster, count: int) -> None:
    for output in await asyncio.gather(*(watch(cluster.url, body(tokens=3)) for _ in range(count))):
        assert (output.error, output.done) == (None, True)


async def test_fence_only_keeps_launch(cluster: Cluster) -> None:
    (before,) = await cluster.ready("a")
    task, output = await start_stream(cluster, "a")
    await until(lambda: _is_shown_in_top(cluster), 30, "infctl top shows the stream and how fast it is")
    code, out, err = await cluster.cli("bump", "group/a", "--fence-only", "--yes", "-m", "drill")
    assert (code, out) == (0, f"group/a fenced (generation {before.generation + 1})\ngroup/a is ready again\n"), err
    (after,) = await cluster.ready("a", above=before.generation + 1)
    assert after.launch == before.launch
    await assert_continues(task, output)
    assert not any("migrated" in comment for comment in output.comments)


async def test_bump_migrates_streams_and_relaunches(cluster: Cluster) -> None:
    (before,) = await cluster.ready("a")
    task, output = await start_stream(cluster, "a")
    code, out, err = await cluster.cli("bump", "group/a", "--yes", timeout=60.0)
    assert (code, out.splitlines()[-1]) == (0, "group/a is ready again"), err
    await assert_continues(task, output)
    assert any("migrated" in comment for comment in output.comments)
    (after,) = await cluster.ready("a", above=before.generation + 1)
    assert after.launch != before.launch
    (notice,) = [f for f in await cluster.faults() if f.launch == before.launch]
    assert notice.reason == "operator"
    (move,) = (await explain(cluster, f"stream/{output.stream}"))["moves"]
    assert (move["left"], move["faultId"]) == (before.launch, notice.fault_id)
    assert move["to"] and move["to"] != before.launch


async def test_bump_fences_while_daemon_is_frozen(cluster: Cluster) -> None:
    (before,) = await cluster.ready("a")
    task, output = await start_stream(cluster, "a")
    daemon = cluster.processes["noded"]
    daemon.send_signal(signal.SIGSTOP)
    try:
        code, out, err = await cluster.cli("bump", "group/a", "--fence-only", "--no-wait", "--yes")
        assert (code, out) == (0, f"group/a fenced (generation {before.generation + 1})\n"), err
        status_url = cluster.admin + "/v1/status"
        await until(lambda: _is_unroutable(cluster, status_url, before.launch), 15, "the gateway hears of the fence")
        sent = (await count_dispatched(cluster))[before.launch]
        await send_requests(cluster, 4)
        assert (await count_dispatched(cluster))[before.launch] == sent, "a fenced launch got a new request"
        await assert_continues(task, output)  # on the launch that is fenced
        explanation = await explain(cluster, "endpoint/a")
        assert (explanation["state"], explanation["signals"][0]["name"]) == ("NotRoutable", "Fenced"), explanation
        assert (await count_dispatched(cluster))[before.launch] == sent
        code, out, err = await cluster.cli("bump", "group/a", "--no-wait", "--yes")
        assert (code, out) == (0, f"group/a bumped (generation {before.generation + 2})\n"), err
        await send_requests(cluster, 2)
        assert (await count_dispatched(cluster))[before.launch] == sent
        assert (await cluster.cli("bump", "group/a", "--yes"))[0] == 6, "there was something left to fence"
        assert "Fault" in [sign["name"] for sign in (await explain(cluster, "endpoint/a"))["signals"]]
    finally:
        daemon.send_signal(signal.SIGCONT)
    (after,) = await cluster.ready("a", above=before.generation + 2)
    assert after.launch != before.launch
    _, out, _ = await cluster.cli("events", "--audit", "--for", "group/a", "-o", "json")
    assert [event["status"]["outcome"] for event in json.loads(out)["items"]][-2:] == ["fenced", "bumped"]


async def _is_shown_in_top(cluster: Cluster) -> bool:
    code, out, err = await cluster.cli("top", "groups", "-o", "json")
    assert code == 0, err
    if err:  # etcd was not heard for a moment: this is of before
        return False
    status = json.loads(out)["items"][0]["status"]
    return status["streams"] == 1 and (status["tokensPerSecond"] or 0) > 0 and (status["firstTokenSeconds"] or 0) > 0


async def _is_unroutable(cluster: Cluster, url: str, launch: str) -> bool:
    status: dict[str, Any] = await cluster.get(url)
    return launch not in status["routable"]
