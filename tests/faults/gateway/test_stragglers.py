"""A group that decodes five times slower is reported, loses its long streams and keeps running."""

import asyncio
import json

import httpx
import pytest

from infctl.adapters.free_port import free_ports
from infctl.client.state.read import read_prefixes
from infctl.view.dashboard.alerts import alerts
from tests.support.clients.stream_client import Seen, body, until, watch
from tests.support.clusters.cluster import running

pytestmark = [pytest.mark.faults, pytest.mark.simulated, pytest.mark.timeout(300)]

ENDLESS = 20_000


async def test_straggler_is_reported_relieved_and_cleared(tmp_path):
    (port,) = free_ports(1)
    sim = ("--sim-decode-seconds", "0.02")
    own = {"a": ("--sim-admin-port", str(port))}
    async with (
        running(tmp_path, tp=1, sim=sim, own=own, maxRunning=3) as cluster,
        httpx.AsyncClient(trust_env=False, timeout=60) as http,
        asyncio.TaskGroup() as tasks,
    ):

        async def start_stream(group=""):
            seen = Seen()
            task = tasks.create_task(watch(cluster.url, body(tokens=ENDLESS), seen, group))
            await until(lambda: seen.ids, 30, "the first token")
            return seen, task

        async def set_slowdown(factor):
            await http.post(f"http://127.0.0.1:{port}/fault", json={"kind": "slow", "factor": factor})

        async def slow_groups_are(*names):
            groups = json.loads((await cluster.cli("get", "groups", "-o", "json"))[1])["items"]
            return names == tuple(group["metadata"]["name"] for group in groups if group["status"]["slow"])

        async def read_reports():
            snapshot = await read_prefixes(cluster.store, cluster.keys, ("pools", "endpoints", "gateways"))
            return [
                "times slower" in (await cluster.cli("doctor"))[1],
                any("times slower" in alert.text for alert in alerts(snapshot)),
                'slowdown_ratio{pool="tiny",group="a"}' in (await http.get(f"{cluster.admin}/metrics")).text,
            ]

        launches = await cluster.healthy("a", "b")
        on_b = [await start_stream("b") for _ in range(3)]
        pinned, pinned_task = await start_stream("a")
        movable, movable_task = await start_stream()
        await set_slowdown(5)
        await until(lambda: slow_groups_are("a"), 60, "a is a straggler", every=1)
        await asyncio.sleep(1)
        assert not await cluster.events("stream.moving"), "b has no free slot"

        for _, task in on_b[1:]:
            task.cancel()
        await until(lambda: cluster.events("stream.moving"), 30, "a stream moves", every=0.2)
        length = len(movable.ids) + 50
        await until(lambda: len(movable.ids) >= length, 30, "it continues")
        reference, reference_task = on_b[0]
        assert (movable.ids[:length], movable.broken) == (reference.ids[:length], [])
        assert (await cluster.stream(movable.stream)).group == "b"
        assert (await cluster.stream(pinned.stream)).group == "a"
        assert len(await cluster.events("stream.moving")) == 1
        assert not await cluster.events("stream.migrating")

        for task in (pinned_task, movable_task, reference_task):
            task.cancel()
        assert all(await read_reports())
        assert "slow" in (await cluster.cli("get", "groups"))[1].split()

        await set_slowdown(1)
        await watch(cluster.url, body(tokens=100), group="a")
        await until(slow_groups_are, 60, "a has recovered", every=1)
        assert not any(await read_reports())
        assert await cluster.healthy("a", "b") == launches
        assert await cluster.faults() == []
