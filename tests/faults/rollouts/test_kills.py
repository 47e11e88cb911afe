"""Kills from outside say nothing about requests, load, hosts or templates."""

import asyncio
import json
import signal

import psutil
import pytest

from infctl.domain.operations.planner.regression import FAILING_FOR
from infctl.store.records.cluster import GroupStatus
from tests.support.clients.stream_client import body, until, watch
from tests.support.clusters.templated import templated

pytestmark = [pytest.mark.faults, pytest.mark.simulated]
CLIENTS = 9  # enough for a load limit


async def roll_out(cluster):
    await cluster.apply_pool(1, cluster.template("--sim-steps-per-turn", "8"), launch_wait=300)
    (group,) = await cluster.settled()
    return group


async def end_engine(cluster, group, number):
    async def read_ready():
        status = await cluster.read_record(cluster.keys.group_status(group), GroupStatus)
        return status.phase == "ready" and status

    pid = (await until(read_ready, 120, "the group serves", every=0.2)).pid
    await asyncio.sleep(1)
    rank = next(child for child in psutil.Process(pid).children() if "scheduler" in child.cmdline()[0])
    rank.send_signal(number)
    await asyncio.sleep(0.1)


async def test_twenty_kills_leave_no_verdict(tmp_path):
    async def send(number):
        while True:
            seen = await watch(cluster.url, body(prompt=[20 + number], tokens=24), timeout=200)
            assert seen.error is None or "migration limit" in seen.error["message"]

    async with templated(tmp_path, replicas=1) as cluster:
        group = await roll_out(cluster)
        async with asyncio.TaskGroup() as tasks:
            clients = [tasks.create_task(send(number)) for number in range(CLIENTS)]
            for _ in range(20):
                await end_engine(cluster, group, signal.SIGKILL)
            for client in clients:
                client.cancel()
        await asyncio.sleep(2 * FAILING_FOR)
        assert list(await cluster.settled()) == [group]
        assert not (await cluster.pool_status()).host_failures
        assert json.loads((await cluster.cli("get", "verdicts", "-o", "json"))[1])["items"] == []
        assert "stream.suspected" not in cluster.log("gateway")
        assert "group.failed" not in (await cluster.cli("events"))[1]


async def test_three_crashes_still_revert(tmp_path):
    async with templated(tmp_path, replicas=1) as cluster:
        group = await roll_out(cluster)
        for _ in range(3):
            await end_engine(cluster, group, signal.SIGSEGV)
        assert group not in await cluster.settled("reverted")
