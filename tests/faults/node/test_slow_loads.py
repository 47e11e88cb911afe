"""A load that advances is waited for, up to a limit, and launches that never serve are given up."""

import time
from pathlib import Path

import pytest

from infctl.store.records.cluster import Restart
from tests.support.clusters.loopback_hosts import hosts_cluster

pytestmark = [pytest.mark.faults, pytest.mark.simulated]


def loading(seconds: int, shards: int) -> list[str]:
    return ["--sim-load-seconds", str(seconds), "--sim-load-shards", str(shards)]


async def test_only_advancing_load_outlasts_deadline(tmp_path: Path) -> None:
    """Only the owner's log has the progress bar. That of `stuck` is drawn again and again, but never moves."""
    restart = Restart(load_deadline=75.0, attempts=0, retry_failed=False)
    async with hosts_cluster(tmp_path, ("a", "b")) as cluster:
        await cluster.apply(cluster.spread(over=("a", "b"), restart=restart, engine_args=loading(120, 16)))
        await cluster.apply(cluster.spec("stuck", node="a", tp=1, restart=restart, engine_args=loading(300, 1)))
        await cluster.ready("g", seconds=150)
        assert (await cluster.status("stuck", phase="failed")).reason == "load-timeout"


@pytest.mark.timeout(300)
async def test_advancing_load_has_final_deadline(tmp_path: Path) -> None:
    restart = Restart(load_deadline=8.0, attempts=0)
    async with hosts_cluster(tmp_path, ("a",)) as cluster:
        started = time.monotonic()
        await cluster.apply(cluster.spec(node="a", tp=1, restart=restart, engine_args=loading(600, 600)))
        assert "64 s in all" in (await cluster.status(phase="failed", seconds=180)).message
        assert time.monotonic() - started >= 64


async def test_slow_failures_are_given_up(tmp_path: Path) -> None:
    """Each launch takes longer to fail than the interval lasts."""
    restart = Restart(first_delay=0.1, max_delay=0.2, attempts=2, interval=0.5, load_deadline=0.6)
    async with hosts_cluster(tmp_path, ("a",)) as cluster:
        await cluster.apply(cluster.spec(node="a", tp=1, restart=restart, engine_args=loading(600, 0)))
        assert "gave up after 3 failures in a row" in (await cluster.status(phase="failed")).message
