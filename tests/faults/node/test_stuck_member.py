"""A rank that survives SIGKILL on one host of a group that spans two."""

from __future__ import annotations

import asyncio
import os
import signal
from pathlib import Path

import pytest

from tests.simulation.system import kernel
from tests.support.clusters.loopback_hosts import hosts_cluster

pytestmark = [pytest.mark.faults, pytest.mark.simulated]

BLOCKED_SECONDS = 60


async def test_group_restarts_beside_a_stuck_member_rank_and_outlives_it(tmp_path: Path) -> None:
    async with hosts_cluster(tmp_path, nodes=("a", "b")) as cluster:
        await cluster.apply(cluster.spread(over=("a", "b")))
        first = await cluster.ready("g")
        stuck_rank = kernel.processes[cluster.daemons["b"].rank("g")]
        stuck_rank.block(BLOCKED_SECONDS)
        os.kill(cluster.daemons["a"].rank("g"), signal.SIGKILL)

        second = await cluster.ready("g", not_launch=first.launch)
        assert stuck_rank.is_alive
        parts = await cluster.parts(second.launch)
        assert {node: part.state for node, part in parts.items()} == {"a": "loaded", "b": "loaded"}
        processes = cluster.now()

        await asyncio.sleep(BLOCKED_SECONDS)
        assert not stuck_rank.is_alive
        assert await cluster.endpoint("g") == second
        assert cluster.now() == processes
