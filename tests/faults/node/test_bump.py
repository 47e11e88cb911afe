"""`infctl bump` fences a launch immediately, even if its daemon is frozen, and no stream is lost."""

from __future__ import annotations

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
    async with running(folder, ("a", "b"), tp=1, sim=SIM, **timers) as made:
        yield made


async def begin(cluster: Cluster, group: str) -> tuple[asyncio.Task[Seen], Seen]:
    """A stream that has got its first tokens from this group."""
    seen = Seen()
    task = asyncio.create_task(watch(cluster.url, body(tokens=ENDLESS), seen, group=group, timeout=200))
    await until(lambda: len(seen.ids) > 5, 20, "the stream speaks")
    return task, seen


async def goes_on(task: asyncio.Task[Seen], seen: Seen) -> None:
    """More tokens come, none is missing or told twice; then its client leaves."""
    count = len(seen.ids)
    await until(lambda: len(seen.ids) > count + 5, 20, "the stream goes on")
    assert (seen.error, seen.broken) == (None, [])
    task.cancel()
    await asyncio.gather(task, return_exceptions=True)


async def explained(cluster: Cluster, address: str) -> dict[str, Any]:
    code, out, err = await cluster.cli("explain", address, "-o", "json")
    assert (code, err) == (0, "")
    (one,) = json.loads(out)["items"]
    status: dict[str, Any] = one["status"]
    return status


async def dispatched(cluster: Cluster) -> dict[str, int]:
    told: dict[str, Any] = await cluster.get(cluster.admin + "/v1/launches")
    return {launch: one["dispatched"] for launch, one in told.items()}


async def ask(cluster: Cluster, count: int) -> None:
    for seen in await asyncio.gather(*(watch(cluster.url, body(tokens=3)) for _ in range(count))):
        assert (seen.error, seen.done) == (None, True)


async def test_a_fence_alone_stops_nothing_and_the_same_launch_serves_again(cluster: Cluster) -> None:
    (before,) = await cluster.ready("a")
    task, seen = await begin(cluster, "a")
    await until(lambda: _shown(cluster), 30, "infctl top shows the stream and how fast it is")
    code, out, err = await cluster.cli("bump", "group/a", "--fence-only", "--yes", "-m", "drill")
    assert (code, out) == (0, f"group/a fenced (generation {before.generation + 1})\ngroup/a is ready again\n"), err
    (after,) = await cluster.ready("a", above=before.generation + 1)
    assert after.launch == before.launch
    await goes_on(task, seen)
    assert not any("migrated" in comment for comment in seen.comments)


async def test_a_bump_moves_the_streams_and_the_group_starts_over(cluster: Cluster) -> None:
    (before,) = await cluster.ready("a")
    task, seen = await begin(cluster, "a")
    code, out, err = await cluster.cli("bump", "group/a", "--yes", timeout=60.0)
    assert (code, out.splitlines()[-1]) == (0, "group/a is ready again"), err
    await goes_on(task, seen)
    assert any("migrated" in comment for comment in seen.comments)
    (after,) = await cluster.ready("a", above=before.generation + 1)
    assert after.launch != before.launch
    (notice,) = [f for f in await cluster.faults() if f.launch == before.launch]
    assert notice.reason == "operator"
    (move,) = (await explained(cluster, f"stream/{seen.stream}"))["moves"]
    assert (move["left"], move["faultId"]) == (before.launch, notice.fault_id)
    assert move["to"] and move["to"] != before.launch


async def test_it_fences_while_the_daemon_stands_still_which_then_starts_over(cluster: Cluster) -> None:
    (before,) = await cluster.ready("a")
    task, seen = await begin(cluster, "a")
    daemon = cluster.processes["noded"]
    daemon.send_signal(signal.SIGSTOP)
    try:
        code, out, err = await cluster.cli("bump", "group/a", "--fence-only", "--no-wait", "--yes")
        assert (code, out) == (0, f"group/a fenced (generation {before.generation + 1})\n"), err
        routable = cluster.admin + "/v1/status"
        await until(lambda: _is_out(cluster, routable, before.launch), 15, "the gateway hears of the fence")
        sent = (await dispatched(cluster))[before.launch]
        await ask(cluster, 4)
        assert (await dispatched(cluster))[before.launch] == sent, "a fenced launch got a new request"
        await goes_on(task, seen)  # on the launch that is fenced
        told = await explained(cluster, "endpoint/a")
        assert (told["state"], told["signals"][0]["name"]) == ("NotRoutable", "Fenced"), told
        assert (await dispatched(cluster))[before.launch] == sent
        code, out, err = await cluster.cli("bump", "group/a", "--no-wait", "--yes")
        assert (code, out) == (0, f"group/a bumped (generation {before.generation + 2})\n"), err
        await ask(cluster, 2)
        assert (await dispatched(cluster))[before.launch] == sent
        assert (await cluster.cli("bump", "group/a", "--yes"))[0] == 6, "there was something left to fence"
        assert "Fault" in [one["name"] for one in (await explained(cluster, "endpoint/a"))["signals"]]
    finally:
        daemon.send_signal(signal.SIGCONT)
    (after,) = await cluster.ready("a", above=before.generation + 2)
    assert after.launch != before.launch
    _, out, _ = await cluster.cli("events", "--audit", "--for", "group/a", "-o", "json")
    assert [one["status"]["outcome"] for one in json.loads(out)["items"]][-2:] == ["fenced", "bumped"]


async def _shown(cluster: Cluster) -> bool:
    code, out, err = await cluster.cli("top", "groups", "-o", "json")
    assert code == 0, err
    if err:  # etcd was not heard for a moment: this is of before
        return False
    a = json.loads(out)["items"][0]["status"]
    return a["streams"] == 1 and (a["tokensPerSecond"] or 0) > 0 and (a["firstTokenSeconds"] or 0) > 0


async def _is_out(cluster: Cluster, url: str, launch: str) -> bool:
    status: dict[str, Any] = await cluster.get(url)
    return launch not in status["routable"]
