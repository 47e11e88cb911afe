"""A chat whose workers die before they have rendered it fares like a completion."""

import asyncio

import pytest

from infctl.store.records.gateways import GatewayRecord
from tests.support.clients.stream_client import until
from tests.support.clusters.one_replica import (
    CHAT,
    one_group,
    post,
    stream_chat,
)
from tests.support.doctor import wait_for_finding, wait_until_clean

pytestmark = [pytest.mark.faults, pytest.mark.simulated, pytest.mark.timeout(300)]


@pytest.mark.parametrize(
    ("groups", "delay", "status"),
    [
        ("ab", 4, 200),
        ("a", 4, 200),
        ("abcd", 4, 200),
        ("ab", 300, 503),
    ],
)
async def test_a_chat_and_a_completion_arrive_as_all_engines_die(tmp_path, groups, delay, status):
    async with one_group(tmp_path, groups=tuple(groups), wait=0, delay=delay) as cluster:
        expected = await stream_chat(cluster.url)
        engines = [(await cluster.tree(group))[0] for group in groups]
        for engine in engines:
            engine.suspend()
        responses = asyncio.gather(
            post(cluster.url, "/v1/chat/completions", CHAT),
            post(cluster.url, "/v1/messages", CHAT),
            post(cluster.url, "/v1/completions", {"model": "tiny", "prompt": "a"}),
        )

        async def have_arrived():
            record = await cluster.read_record(cluster.keys.gateway("gw1"), GatewayRecord)
            return record.open_requests == 3

        await until(have_arrived, 30, "the gateway has all three")
        for engine in engines:
            engine.kill()
        await wait_for_finding(cluster, "^BAD", "pool/tiny does not serve")
        chat, *others = await responses
        assert [response.status_code for response in (chat, *others)] == [status] * 3, chat.text
        if status == 200:
            assert chat.json()["choices"][0]["message"]["content"] == expected
            await wait_until_clean(cluster)
