"""Drain a group whose health check fails.

The drain decides routing and a stall kills nothing. A stopped rank still ends the launch, which completes the drain.
"""

import asyncio
import contextlib
import re
import signal
from collections.abc import AsyncIterator
from pathlib import Path

import aiohttp
import pytest

from infctl.domain.group.health_events import Reason
from infctl.store.codec import decode
from infctl.store.records.cluster import Secret
from infctl.store.records.intents import Hold
from tests.support.clients.stream_client import Seen, body, until, watch
from tests.support.clusters.cluster import Cluster, running

pytestmark = [pytest.mark.faults, pytest.mark.simulated, pytest.mark.timeout(240)]

SIM = ("--sim-decode-seconds", "0.02", "--sim-load-seconds", "0.1")


@contextlib.asynccontextmanager
async def keep_busy(cluster: Cluster) -> AsyncIterator[None]:
    """A request that runs on the engine of group a and came past every gateway: the drain waits for it."""
    endpoint = await cluster.endpoint("a")
    kv = await cluster.store.get(cluster.keys.secret("a"))
    assert endpoint is not None and kv is not None
    headers = {"authorization": f"Bearer {decode(Secret, kv.value).api_key}"}
    request = {"input_ids": [7, 8], "sampling_params": {"max_new_tokens": 20_000, "ignore_eos": True}}

    async def send() -> None:
        with contextlib.suppress(aiohttp.ClientError, TimeoutError):
            async with aiohttp.ClientSession(headers=headers) as http:
                await http.post(f"{endpoint.url}/generate", json=request)

    task = asyncio.create_task(send())
    try:
        yield
    finally:
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)


async def reason_is(cluster: Cluster, reason: str) -> bool:
    return (await cluster.status("a")).reason == reason


async def state_is(cluster: Cluster, state: str) -> bool:
    endpoint = await cluster.endpoint("a")
    return endpoint is not None and endpoint.state == state


async def test_stalled_group_is_suspect_after_undrain(tmp_path: Path) -> None:
    async with running(tmp_path, tp=1, sim=SIM) as cluster:
        (before,) = await cluster.ready("a")
        pids = cluster.footprint("a").idents
        async with keep_busy(cluster):
            draining = asyncio.create_task(cluster.cli("drain", "group/a", "--yes", timeout=120))
            await until(lambda: state_is(cluster, "draining"), 20, "it is being drained")
            frozen = (await cluster.tree("a"))[0]
            frozen.send_signal(signal.SIGSTOP)
            await until(lambda: reason_is(cluster, Reason.STANDS_STILL), 60, "its health is in doubt")
            assert await state_is(cluster, "draining"), "no doubt takes that back"
            assert await cluster.faults() == [] and not draining.done()
            _, page, _ = await cluster.cli("describe", "group/a")
            assert re.search(r"Stalled +the launch will be terminated in 4m\d\ds unless it recovers", page), page

            code, out, err = await cluster.cli("undrain", "group/a")
            assert (code, out) == (0, "group/a undrained\n"), err
            await draining
            await until(lambda: state_is(cluster, "suspect"), 10, "undrained, and no better for it")
            frozen.send_signal(signal.SIGCONT)
            await until(lambda: state_is(cluster, "ready"), 40, "it answers again")
        after = await cluster.endpoint("a")
        assert after is not None and (after.launch, after.generation) == (before.launch, before.generation)
        assert cluster.footprint("a").idents == pids and await cluster.faults() == []


async def test_hang_completes_drain(tmp_path: Path) -> None:
    async with running(tmp_path, sim=SIM) as cluster:
        before = cluster.footprint("a")
        output = Seen()
        task = asyncio.create_task(watch(cluster.url, body(tokens=300), output, group="a", timeout=200))
        await until(lambda: len(output.ids) > 5, 20, "the stream runs")
        async with keep_busy(cluster):
            draining = asyncio.create_task(cluster.cli("drain", "group/a", "--yes", timeout=120))
            await until(lambda: state_is(cluster, "draining"), 20, "it is being drained")
            (await cluster.rank("a", 1)).send_signal(signal.SIGSTOP)
            code, out, err = await draining
        assert code == 0 and out.startswith("group/a drained"), out + err
        assert [f.reason for f in await cluster.faults()] == ["hang"]
        await cluster.nothing_left(before)
        finished = await task
        assert finished.done and finished.broken == [] and len(finished.ids) == 300
        kv = await cluster.store.get(cluster.keys.group_hold("a"))
        assert kv is not None and decode(Hold, kv.value).state == "drained"
        await asyncio.sleep(4.0)  # longer than the delay before a launch
        assert await cluster.endpoint("a") is None and (await cluster.status("a")).processes == 0
