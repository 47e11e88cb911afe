"""A whole node dies, and its workers stay in etcd until its lease ends."""

import asyncio

import httpx
import pytest

from tests.support.clients.stream_client import Seen, body, until, watch
from tests.support.clusters.cluster import BIN, running

pytestmark = [pytest.mark.faults, pytest.mark.timeout(240)]

SIM = ("--sim-decode-seconds", "0.05")
DOOMED_GROUPS = tuple("abcdefgh")  # one per GPU: more than a request has migrations, or a render has tries
CHAT = {"model": "tiny", "messages": [{"role": "user", "content": "Hello"}], "max_tokens": 5, "ignore_eos": True}
TOKENS = 60


async def start_second_node(cluster, group, slots):
    command = [str(BIN / "infctl-noded"), "--node", "n2", "--state-dir", str(cluster.folder / "node2")]
    command += ["--run-dir", str(cluster.folder / "run2"), "--read-api", "127.0.0.1:0", "--stop-groups-on-exit"]
    cluster.spawn("noded2", command)
    await cluster.apply_groups([group], tp=1, sim=SIM, node="n2", maxRunning=slots, maxQueued=0)
    await cluster.ready(group)


@pytest.mark.parametrize("slots", [8, 1], ids=["has-room", "full"])
async def test_a_stream_and_a_new_chat_reach_the_survivor(tmp_path, slots):
    async with (
        running(tmp_path, DOOMED_GROUPS, tp=1, sim=SIM) as cluster,
        httpx.AsyncClient(base_url=cluster.url, timeout=60, trust_env=False) as client,
    ):
        await start_second_node(cluster, "survivor", slots)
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
        cluster.processes["noded"].kill()
        for process in engines:
            process.kill()
        response = await client.post("/v1/chat/completions", json=CHAT)
        uninterrupted, _, _ = await streams

        assert response.status_code == 200, response.text
        assert response.json()["usage"]["completion_tokens"] == CHAT["max_tokens"]
        assert interrupted.error is None
        assert interrupted.ids == uninterrupted.ids and len(interrupted.ids) == TOKENS
