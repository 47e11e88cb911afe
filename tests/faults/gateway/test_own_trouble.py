"""A gateway that runs out of descriptors says so, and blames neither engines nor requests."""

import asyncio
import contextlib
import resource

import aiohttp
import pytest

from infctl.store.records.gateways import GatewayRecord
from tests.support.clients.stream_client import Seen, body, until, watch
from tests.support.clusters.cluster import running
from tests.support.clusters.lenient_timers import LIMITS
from tests.support.clusters.one_replica import (
    CHAT,
    STEADY,
    assert_whole,
    one_group,
    stream_chat,
)
from tests.support.doctor import wait_for_finding, wait_until_clean

pytestmark = [pytest.mark.faults, pytest.mark.timeout(300)]


@contextlib.contextmanager
def without_descriptors(cluster):
    """The gateway keeps its connections, and can open no other."""
    pid = cluster.processes["gateway"].pid
    soft, hard = resource.prlimit(pid, resource.RLIMIT_NOFILE)
    resource.prlimit(pid, resource.RLIMIT_NOFILE, (3, hard))
    try:
        yield
    finally:
        resource.prlimit(pid, resource.RLIMIT_NOFILE, (soft, hard))


async def test_no_engine_is_blamed(tmp_path):
    async with running(tmp_path, tp=1, sim=STEADY) as cluster, aiohttp.ClientSession() as http:
        launches = await cluster.healthy("a", "b")
        await http.head(cluster.url + "/health")  # opens the connection that the requests use
        with without_descriptors(cluster):
            for path, fields in [("completions", {"prompt": "a"}), ("chat/completions", CHAT)] * 2:
                async with http.post(f"{cluster.url}/v1/{path}", json=fields) as response:
                    error = (await response.json())["error"]
                assert (response.status, error["retryable"], response.headers["retry-after"]) == (503, True, "1")
                assert "the gateway cannot connect to an engine: too many open files" in error["message"]
            for _ in range(8):  # the port must outlive failed accepts on each of its descriptors
                with contextlib.suppress(aiohttp.ClientError, TimeoutError):
                    await watch(cluster.url, body(), timeout=0.2)
            await wait_for_finding(cluster, "gateway/gw1", "too many open files", "LimitNOFILE")
            record = await cluster.read_record(cluster.keys.gateway("gw1"), GatewayRecord)
        assert not record.stats["quarantined"] and "breaker_opened" not in record.stats["counters"]
        assert {load.failures for load in record.launches.values()} == {0}
        assert not record.refused_per_s, "more groups would not have helped"
        assert not (await cluster.store.range(cluster.keys.suspicions)).kvs
        assert await stream_chat(cluster.url)
        assert await cluster.healthy("a", "b") == launches
        await wait_until_clean(cluster)


async def test_a_failover_outlasts_the_shortage(tmp_path):
    async with one_group(tmp_path, groups=("a", "b"), wait=0, delay=300, limits=LIMITS | {"migrations": 1}) as cluster:
        seen = Seen()
        engine = (await cluster.tree("a"))[0]
        stream = asyncio.create_task(watch(cluster.url, body(tokens=150), seen, "a"))
        await until(lambda: seen.ids, 60, "it runs")
        with without_descriptors(cluster):
            engine.kill()
            await until(lambda: cluster.log("gateway").count("stream.migrating") > 8, 30, "it has tried often")
        assert_whole([await stream], await watch(cluster.url, body(tokens=150)))
