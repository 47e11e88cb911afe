"""A gateway that was paused does not fail requests on its old view of the cluster."""

import asyncio
import signal

import pytest

from tests.support.clients.stream_client import body, until, watch
from tests.support.clusters.cluster import running

pytestmark = [pytest.mark.faults, pytest.mark.simulated, pytest.mark.timeout(240)]


async def test_request_gets_the_group_that_started_during_the_pause(tmp_path):
    async with running(tmp_path, ("a",), tp=1, restart={"firstDelaySeconds": 5}) as cluster:
        gateway = cluster.processes["gateway"]
        (await cluster.rank("a", 0)).kill()
        await until(lambda: "fault.seen" in cluster.log("gateway"), 30, "the gateway has no group")
        gateway.send_signal(signal.SIGSTOP)
        try:
            await until(lambda: cluster.endpoint("a"), 60, "the next launch serves")
            requests = [asyncio.create_task(watch(cluster.url, body(tokens=4))) for _ in range(4)]
            await asyncio.sleep(1)  # they reach its socket
        finally:
            gateway.send_signal(signal.SIGCONT)
        assert [seen.error for seen in await asyncio.gather(*requests)] == [None] * 4
