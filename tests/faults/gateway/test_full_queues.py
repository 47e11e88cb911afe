"""A full queue sheds a request only whole, unstarted, and for a newcomer that then fits."""

import asyncio
import json

import pytest

from tests.support.clients.stream_client import until
from tests.support.clusters.cluster import BIN, running
from tests.support.clusters.lenient_timers import LIMITS
from tests.support.clusters.one_replica import (
    CHAT,
    STEADY,
    count_waiting,
    kill_engine,
    one_group,
    post,
)
from tests.support.doctor import wait_for_finding, wait_until_clean

pytestmark = [pytest.mark.faults, pytest.mark.simulated, pytest.mark.timeout(300)]

BATCH = {"x-infctl-priority": "batch"}
INTERACTIVE = {"x-infctl-priority": "interactive"}


def send(cluster, headers, **fields):
    return asyncio.create_task(post(cluster.url, "/v1/chat/completions", CHAT | fields, headers))


async def test_choices_that_cannot_fit_evict_nobody_from_the_launch_queue(tmp_path):
    async with one_group(tmp_path, delay=15, maxRunning=4, maxQueued=4) as cluster:
        await kill_engine(cluster)
        waiting = [send(cluster, headers) for headers in [BATCH] * 6 + [INTERACTIVE] * 2]
        await count_waiting(cluster, 8)
        assert (await send(cluster, {}, n=8)).json()["error"]["type"] == "overloaded"
        fitting = send(cluster, {}, n=2)
        await wait_for_finding(cluster, "^BAD", "pool/tiny does not serve")
        statuses = [response.status_code for response in await asyncio.gather(*waiting, fitting)]
        assert sorted(statuses[:6]) == [200] * 4 + [503] * 2
        assert statuses[6:] == [200] * 3
        await wait_until_clean(cluster)


async def test_a_running_request_keeps_its_waiting_choices(tmp_path):
    config = tmp_path / "gateway.yaml"
    config.write_text(json.dumps({"limits": LIMITS, "admission": {"maxStreams": 4}}))
    gateway = (str(BIN / "infctl-gateway"), "--config", str(config))
    async with running(tmp_path, ("a",), tp=1, sim=STEADY, gateway=gateway, maxRunning=2) as cluster:

        async def is_half_started():
            return (await cluster.get(cluster.admin + "/v1/status"))["admission"]["waiting_for_slot"] == 2

        several = send(cluster, BATCH, n=4, max_tokens=200, ignore_eos=True, stream=True)
        await until(is_half_started, 60, "two choices run and two wait")
        assert "limit of 4 streams" in (await send(cluster, INTERACTIVE)).text
        await wait_for_finding(cluster, "gateway/gw1", "maxStreams")
        assert (await several).text.count('"finish_reason":"length"') == 4
        await wait_until_clean(cluster)
