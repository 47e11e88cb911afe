"""A node comes back after the controller has removed its replica."""

import asyncio
import contextlib
import os
import signal

import pytest

from tests.support.clients.stream_client import until
from tests.support.clusters.templated import templated

pytestmark = [pytest.mark.faults, pytest.mark.simulated, pytest.mark.timeout(240)]


@pytest.mark.parametrize("has_rebooted", [False, True])
async def test_only_the_generation_is_left(tmp_path, has_rebooted):
    async with templated(tmp_path, nodes=3, replicas=3, max_per_node=1) as cluster:
        leader = await cluster.leader()
        group = next(group for group in (await cluster.groups()).values() if group.node != leader)
        daemon = cluster.daemons[group.node]
        processes = daemon.known(group.name).processes
        daemon.signal(signal.SIGKILL if has_rebooted else signal.SIGSTOP)
        for process in processes:
            with contextlib.suppress(ProcessLookupError):
                os.kill(process.pid, signal.SIGKILL)
        await asyncio.sleep(20)
        await cluster.apply_pool(2, max_per_node=1)

        async def is_removed():
            return group.name not in await cluster.groups()

        await until(is_removed, 200, "the replica is removed", every=1)
        if has_rebooted:
            await daemon.ended()
            daemon.start()
        else:
            daemon.signal(signal.SIGCONT)
        await asyncio.sleep(30)
        left = await cluster.store.range(cluster.keys.group(group.name))
        assert [kv.key for kv in left.kvs] == [cluster.keys.group_generation(group.name)]
