"""Two of four nodes die together, with their engines."""

import asyncio
import contextlib
import os
import signal
import time
from pathlib import Path

import pytest

from tests.support.clients.stream_client import body, until, watch
from tests.support.clusters.templated import SETTLE_S, TemplatedCluster, templated
from tests.support.doctor import wait_for_finding, wait_until_clean
from tests.support.store.etcd import BINARIES

pytestmark = [
    pytest.mark.faults,
    pytest.mark.simulated,
    pytest.mark.skipif(not BINARIES, reason="no etcd on this machine"),
]

MAX_WAIT_S = 3.0  # below the 5 s for which a gateway suspects its own network


async def time_request(cluster: TemplatedCluster) -> float:
    began = time.monotonic()
    seen = await watch(cluster.url, body(f"{began} is the time", tokens=3))
    assert seen.done and seen.error is None, seen
    return seen.times[0] - began


async def kill_two_nodes(cluster: TemplatedCluster) -> list[str]:
    nodes = sorted(cluster.daemons.keys() - {await cluster.leader()})[:2]
    daemons = [cluster.daemons[node] for node in nodes]
    launches = [daemon.known(group) for daemon in daemons for group in daemon.state.groups()]
    for daemon in daemons:
        daemon.signal(signal.SIGKILL)
    for process in (process for launch in launches for process in launch.processes):
        with contextlib.suppress(ProcessLookupError):
            os.kill(process.pid, signal.SIGKILL)
    return nodes


@pytest.mark.timeout(400)
@pytest.mark.parametrize("replacements", [1, 2])
async def test_groups_are_replaced_and_requests_do_not_wait(tmp_path: Path, replacements: int) -> None:
    async with templated(tmp_path, nodes=4, replicas=4, max_per_node=2) as cluster:
        nodes = await kill_two_nodes(cluster)
        requests = []
        for _ in range(30):  # until after the leases have expired
            requests += [asyncio.create_task(time_request(cluster)) for _ in range(8)]
            await asyncio.sleep(0.5)
        longest_wait = max(await asyncio.gather(*requests))
        print(f"longest time to first token: {longest_wait:.2f} s")
        assert longest_wait < MAX_WAIT_S
        await wait_for_finding(cluster, "2 of 4 nodes are missing")

        async def are_replaced() -> bool:
            return (await cluster.pool_status()).roles["unified"].ready >= 2 + replacements

        await until(are_replaced, SETTLE_S, "the replacements serve", every=0.5)
        assert not {event.kind for event in await cluster.events()} & {"group.fenced", "group.removed"}
        for node in nodes:
            await cluster.daemons[node].ended()
            cluster.daemons[node].start()
        assert len(await cluster.settled()) == 4
        await wait_until_clean(cluster)
