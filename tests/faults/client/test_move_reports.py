"""The CLI shows a move while it is being prepared, and its cost to other streams as their clients saw it."""

import asyncio
import json
import time
from collections.abc import AsyncIterator
from itertools import pairwise
from pathlib import Path
from typing import Any

import pytest

from tests.support.clients.stream_client import Seen, body, until, watch
from tests.support.clusters.cluster import Cluster, running

pytestmark = [pytest.mark.faults, pytest.mark.simulated, pytest.mark.timeout(240)]

PROMPT_TOKENS = 3000
SIM = ("--sim-decode-seconds", "0.04", "--max-total-tokens", "64000")
PREFILL_RATES = {"a": ("--sim-prefill-rate", "50000"), "b": ("--sim-prefill-rate", "400")}
Traffic = tuple[Cluster, Seen, list[Seen]]


@pytest.fixture
async def traffic(tmp_path: Path) -> AsyncIterator[Traffic]:
    """A long context on `a`, and two bystanders on `b`, one of them through a gateway that has nothing to move."""
    async with running(tmp_path, ()) as cluster:
        other_url, _ = await cluster.spawn_gateway("gateway2", "gw2")
        await cluster.apply_groups(
            "ab", tp=2, sim=SIM, own=PREFILL_RATES, contextLength=16000, health={"warmup": False}
        )
        await cluster.ready("a", "b")

        async def is_served() -> bool:
            return (await watch(other_url, body(tokens=1), group="b")).done

        await until(is_served, 30, "the second gateway routes to b")
        moving = Seen()
        bystanders = [Seen(), Seen()]
        requests = [
            asyncio.create_task(watch(cluster.url, body([7] * PROMPT_TOKENS, tokens=4000), moving, group="a")),
            asyncio.create_task(watch(cluster.url, body(tokens=4000), bystanders[0], group="b")),
            asyncio.create_task(watch(other_url, body(tokens=4000), bystanders[1], group="b")),
        ]
        await until(lambda: all(len(seen.ids) > 5 for seen in (moving, *bystanders)), 30, "all have tokens")
        yield cluster, moving, bystanders
        for request in requests:
            request.cancel()
        await asyncio.gather(*requests, return_exceptions=True)


async def run_cli(cluster: Cluster, *arguments: str) -> str:
    code, out, err = await cluster.cli(*arguments)
    assert code in (0, 1) and out, err
    return out


async def wait_for_slice(cluster: Cluster, moving: Seen) -> None:
    async def has_progress() -> bool:
        answer: Any = await cluster.get(f"{cluster.admin}/v1/streams/{moving.stream}")
        preparation = answer["streams"][0]["preparation"]
        return bool(preparation and preparation["prefilled"] >= 500)

    await until(has_progress, 30, "the target has a part of the context")


async def read_objectives(cluster: Cluster, moving: Seen, bystanders: list[Seen], since: float) -> dict[str, Any]:
    """Wait for the end of the recovery, and check the reported pause against the clients'."""
    tokens = len(moving.ids)
    await until(lambda: len(moving.ids) > tokens + 75, 60, "it has run again for longer than a report takes")
    pause = max(after - before for seen in bystanders for before, after in pairwise(seen.times) if after > since)
    items = json.loads(await run_cli(cluster, "slo", "-o", "json"))["items"]
    objectives = {item["metadata"]["name"]: item["status"] for item in items}
    (cost,) = objectives["requestRto"]["bystanders"]
    assert (cost["group"], cost["streams"]) == ("a", 2)
    assert cost["longestPauseSeconds"] == pytest.approx(pause, abs=0.25)
    return objectives


async def test_crash_shows_its_preparation_and_its_cost(traffic: Traffic) -> None:
    cluster, moving, bystanders = traffic
    (await cluster.rank("a", 1)).kill()
    await wait_for_slice(cluster, moving)
    listing, page = await asyncio.gather(
        run_cli(cluster, "streams", "ls"), run_cli(cluster, "streams", "show", moving.stream)
    )
    assert "MOVING TO" in listing and "tokens prefilled" in page

    # starting those commands has held up our clients
    objectives = await read_objectives(cluster, moving, bystanders, time.monotonic())
    (cost,) = objectives["requestRto"]["bystanders"]
    recovery_seconds = max(after - before for before, after in pairwise(moving.times))
    assert cost["slowedSeconds"] == pytest.approx(recovery_seconds, rel=0.3)
    assert objectives["requestRto"]["total"] == objectives["serviceRto"]["total"] == 1
    assert "2 streams on the targets did not move" in await run_cli(cluster, "explain", f"fault/{cost['fault']}")


async def test_stall_that_moves_nothing_has_a_cost_but_uses_no_budget(traffic: Traffic) -> None:
    cluster, moving, bystanders = traffic
    rank = await cluster.rank("a", 0)
    began = time.monotonic()
    rank.suspend()
    try:
        await wait_for_slice(cluster, moving)
    finally:
        rank.resume()

    objectives = await read_objectives(cluster, moving, bystanders, began)
    assert [(status["total"], status["kept"]) for status in objectives.values()] == [(0, True)] * 4
    assert "LONGEST PAUSE" in await run_cli(cluster, "slo")
    page = await run_cli(cluster, "explain", "group/a")
    assert "LONGEST PAUSE" in page and "being prepared" not in page
