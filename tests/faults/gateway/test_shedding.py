"""A gateway that lacks CPU refuses new requests, keeps its streams, and holds nothing against the engines."""

import asyncio

import psutil
import pytest

from tests.support.cluster import running
from tests.support.cpu_flood import count_blame, flood
from tests.support.scrape import scrape
from tests.support.stream_client import Seen, body, until, watch

pytestmark = [pytest.mark.faults, pytest.mark.timeout(400)]


async def test_gateway_out_of_cpu_sheds_and_blames_no_worker(tmp_path):
    async with running(tmp_path, tp=1, sim=("--sim-decode-seconds", "0.1", "--max-total-tokens", "1000000")) as cluster:
        streams = [Seen() for _ in range(40)]
        tasks = [asyncio.create_task(watch(cluster.url, body(tokens=4000), seen, timeout=400)) for seen in streams]
        await until(lambda: all(seen.ids for seen in streams), 60, "a burst is served")

        async def is_served():
            return (await watch(cluster.url, body(tokens=1))).status == 200

        gateway = psutil.Process(cluster.processes["gateway"].pid)
        gateway.suspend()
        during_pause = asyncio.create_task(is_served())
        await asyncio.sleep(1.0)
        gateway.resume()
        assert await during_pause

        async with flood(cluster.url) as codes:
            await until(lambda: codes["gateway_overloaded"], 180, "requests are shed")
            position = max(len(seen.ids) for seen in streams)
            await until(lambda: all(len(seen.ids) > position + 20 for seen in streams), 60, "the streams go on")
        await until(is_served, 60, "requests are served again", every=0.2)
        assert (await scrape(cluster.admin))["infctl_gateway_cpu_shed_requests_total",] >= codes["gateway_overloaded"]
        assert not await count_blame(cluster)
        assert not any(seen.error or seen.broken for seen in streams)
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks)
