"""Whole nodes die, and their workers stay in etcd until their leases end."""

import asyncio
import contextlib

import httpx
import psutil
import pytest

from tests.support.clients.stream_client import Seen, body, until, watch
from tests.support.clusters.cluster import running

pytestmark = [pytest.mark.faults, pytest.mark.simulated, pytest.mark.timeout(240)]

SIM = ("--sim-decode-seconds", "0.05")
DOOMED_GROUPS = tuple("abcdefgh")  # one per GPU: more than a request has migrations, or a render has tries
CHAT = {"model": "tiny", "messages": [{"role": "user", "content": "Hello"}], "max_tokens": 5, "ignore_eos": True}
TOKENS = 60


async def start_node(cluster, number, groups, **spec):
    cluster.start_other_daemon(number)
    await cluster.apply_groups(groups, tp=1, sim=SIM, node=f"n{number}", **spec)
    await cluster.ready(*groups)


@pytest.mark.parametrize(("dead_nodes", "slots"), [(1, 1), (2, 8)], ids=["survivor-is-full", "two-nodes-die"])
async def test_a_stream_and_a_new_chat_reach_the_survivor(tmp_path, dead_nodes, slots):
    async with (
        running(tmp_path, ["survivor"], tp=1, sim=SIM, maxRunning=slots, maxQueued=0) as cluster,
        httpx.AsyncClient(base_url=cluster.url, timeout=60, trust_env=False) as client,
    ):
        daemons = []
        for index in range(dead_nodes):
            number = index + 2
            await start_node(cluster, number, DOOMED_GROUPS[index::dead_nodes])
            daemons.append(cluster.processes[f"noded{number}"])
        engines = [process for group in DOOMED_GROUPS for process in await cluster.tree(group)]

        # Two streams give the survivor the most load, so the dead workers look better.
        request = body(tokens=TOKENS)
        interrupted = Seen()
        streams = asyncio.gather(
            watch(cluster.url, request, group="survivor"),
            watch(cluster.url, request, group="survivor"),
            watch(cluster.url, request, interrupted, group="a"),
        )
        await until(lambda: len(interrupted.ids) >= 10, 20, "ten tokens")
        for process in (*daemons, *engines):
            with contextlib.suppress(psutil.NoSuchProcess):  # a rank dies with its parent
                process.kill()
        response = await client.post("/v1/chat/completions", json=CHAT)
        uninterrupted, _, _ = await streams

        assert response.status_code == 200, response.text
        assert response.json()["usage"]["completion_tokens"] == CHAT["max_tokens"]
        assert interrupted.error is None
        assert interrupted.ids == uninterrupted.ids and len(interrupted.ids) == TOKENS
