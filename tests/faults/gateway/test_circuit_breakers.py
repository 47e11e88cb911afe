"""Workers that fail every request for a while, and how the load is spread once they recover."""

import asyncio

import pytest

from tests.support.clients.stream_client import Seen, body, watch
from tests.support.clusters.moves import ENDLESS, flowing, moving, new_prompt

pytestmark = [pytest.mark.faults, pytest.mark.simulated, pytest.mark.timeout(240)]
GROUPS = "abc"


async def send_streams(moves, count):
    streams = [Seen() for _ in range(count)]
    for seen in streams:
        moves.tasks.append(asyncio.create_task(watch(moves.cluster.url, body(new_prompt(20), ENDLESS), seen)))
        await flowing(seen)


@pytest.mark.parametrize(("recovered", "expected"), [("abc", [2, 2, 2]), ("ab", [3, 3, 0])])
async def test_workers_that_recover_together_share_the_requests(tmp_path, recovered, expected):
    async with moving(tmp_path, groups=GROUPS) as moves:
        for group in GROUPS:
            await moves.inject(group, "wire", do="http_500", count=10_000)
        for _ in range(30):
            assert not (await watch(moves.cluster.url, body(new_prompt(20), 5))).ids
            await asyncio.sleep(0.5)
        for group in recovered:
            await moves.inject(group, "clear")
        await send_streams(moves, 6)
        await asyncio.sleep(2)  # for the engines' next report
        assert [await moves.count(group, "num_running_reqs") for group in GROUPS] == expected
