"""A gateway that lacks CPU refuses new requests, keeps its streams, and holds nothing against the engines."""

import asyncio
import sys

import psutil
import pytest

from tests.support.clients.cpu_flood import count_blame, flood
from tests.support.clients.stream_client import Seen, body, until, watch
from tests.support.clusters.cluster import BIN, running
from tests.support.monitoring.scrape import scrape

pytestmark = [pytest.mark.faults, pytest.mark.timeout(400)]

SIM = ("--sim-decode-seconds", "0.1", "--max-total-tokens", "1000000")
# On a busy host, the default of ten CPU seconds takes minutes to use up.
SHED_EARLY = f"""
import runpy
from infctl_daemon.gateway.server import shedding
shedding.TOLERATED_CPU_SECONDS = 1.0
runpy.run_path({str(BIN / "infctl-gateway")!r}, run_name="__main__")
"""
GATEWAYS = [
    pytest.param((sys.executable, "-c", SHED_EARLY), id="early"),
    pytest.param((), id="default", marks=pytest.mark.long),
]


async def test_busy_host_sheds_nothing(tmp_path):
    async with running(tmp_path, ["a"], tp=1) as cluster:
        gateway = psutil.Process(cluster.processes["gateway"].pid)
        requests = []
        for _ in range(12):
            gateway.suspend()
            requests.append(asyncio.create_task(watch(cluster.url, body(tokens=1))))
            await asyncio.sleep(0.6)
            gateway.resume()
            await asyncio.sleep(0.03)
        assert {seen.status for seen in await asyncio.gather(*requests)} == {200}


@pytest.mark.parametrize("gateway", GATEWAYS)
async def test_gateway_out_of_cpu_sheds_and_blames_no_worker(tmp_path, gateway):
    async with running(tmp_path, tp=1, sim=SIM, gateway=gateway) as cluster:
        streams = [Seen() for _ in range(40)]
        tasks = [asyncio.create_task(watch(cluster.url, body(tokens=4000), seen, timeout=400)) for seen in streams]
        await until(lambda: all(seen.ids for seen in streams), 60, "a burst is served")

        async def is_served():
            return (await watch(cluster.url, body(tokens=1))).status == 200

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
