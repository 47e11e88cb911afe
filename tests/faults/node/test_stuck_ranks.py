"""A rank that survives SIGKILL and holds no GPU delays no launch. `tests/root` has such ranks on a real kernel."""

import asyncio
import os
import signal
from pathlib import Path

import pytest

from tests.simulation.system import kernel
from tests.support.clusters.cluster import running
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


async def test_restart_does_not_wait_for_a_stuck_rank(tmp_path: Path) -> None:
    async with running(tmp_path, ["a"]) as cluster:
        rank = kernel.processes[(await cluster.rank("a", 1)).pid]
        rank.block(BLOCKED_SECONDS)
        code, out, err = await cluster.cli("restart", "group/a", "--yes", "--now", timeout=2 * BLOCKED_SECONDS)
        assert code == 0, out + err
        assert rank.is_alive


@pytest.mark.parametrize("subject", ["group/a", "node/n1"])
async def test_drain_waits_for_a_stuck_rank(tmp_path: Path, subject: str) -> None:
    async with running(tmp_path, ["a"]) as cluster:
        rank = kernel.processes[(await cluster.rank("a", 1)).pid]
        rank.block(BLOCKED_SECONDS)
        flags = ("--yes", "--allow-below-min", "--deadline", "10s")
        code, out, err = await cluster.cli("drain", subject, *flags, timeout=2 * BLOCKED_SECONDS)
        assert code == 0, out + err
        assert not rank.is_alive
        assert "group.stuck" in [event.kind for event in await cluster.events()]
