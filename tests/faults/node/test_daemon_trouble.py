"""The daemon's own limits are not held against its engines, and a restarted daemon sees what has changed."""

import asyncio
import contextlib
import resource
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.clients.stream_client import body, until, watch
from tests.support.clusters.cluster import running
from tests.support.clusters.noded import CALM, node_cluster
from tests.support.doctor import wait_for_finding, wait_until_clean

pytestmark = [pytest.mark.faults, pytest.mark.asyncio]


@contextlib.contextmanager
def exhausted(pid: int, limit: int) -> Iterator[None]:
    soft, hard = resource.prlimit(pid, limit)
    resource.prlimit(pid, limit, (0, hard))
    try:
        yield
    finally:
        resource.prlimit(pid, limit, (soft, hard))


async def test_daemon_without_descriptors_doubts_no_engine(tmp_path: Path) -> None:
    async with node_cluster(tmp_path, limits={**CALM, "loadsPollSeconds": 0.1}) as cluster:
        await cluster.apply(cluster.spec(tp=1))
        endpoint = await cluster.ready()
        await cluster.status(phase="ready")
        with exhausted(cluster.noded.process.pid, resource.RLIMIT_NOFILE):
            await asyncio.sleep(7)  # four canaries, and a scan of the launch's processes
            assert await cluster.endpoint() == endpoint
        log = cluster.noded.log.read_text()
        assert "group.doubted" not in log
        assert "Traceback" not in log


async def test_full_disk_costs_no_engine_and_no_restart_budget(tmp_path: Path) -> None:
    restart = {"attempts": 1, "firstDelaySeconds": 0.1, "retryFailed": False}
    async with running(tmp_path, ["a"], tp=1, restart=restart) as cluster:
        (first,) = await cluster.ready("a")
        rank = await cluster.rank("a", 0)
        with exhausted(cluster.processes["noded"].pid, resource.RLIMIT_FSIZE):
            # a new lease and a new generation both go to the state directory
            await cluster.store.revoke((await cluster.store.get(cluster.keys.node_lease("n1"))).lease)
            (same,) = await cluster.ready("a", above=first.generation)
            assert same.launch == first.launch
            rank.kill()
            await wait_for_finding(cluster, "group/a", "until the daemon can write")
            await asyncio.sleep(2)  # several tries
        (last,) = await cluster.ready("a", above=same.generation)
        assert last.generation == same.generation + 2
        assert len((await watch(cluster.url, body(tokens=4))).ids) == 4
        await wait_until_clean(cluster)


@pytest.mark.simulated
async def test_restarted_daemon_notices_a_new_environment_and_address(tmp_path: Path) -> None:
    async with running(tmp_path, ["a"], tp=1, standby=True) as cluster:
        (endpoint,) = await cluster.ready("a")

        def restart_daemon() -> None:
            cluster.processes["noded"].kill()
            cluster.processes["noded"].wait()
            cluster.start_daemon()

        async def find_standby(other_than: str = "") -> str:
            standby = (await cluster.status("a")).standby
            return standby.launch if standby and standby.phase == "waiting" and standby.launch != other_than else ""

        async def shows_old_address() -> bool:
            return "moves it to 127.0.0.2" in (await cluster.status("a")).message

        outdated = await until(find_standby, 60, "a standby")
        cluster.env["HF_HOME"] = str(tmp_path / "hub")
        restart_daemon()
        await until(lambda: find_standby(outdated), 60, "a standby with the new environment")
        cluster.daemon_flags += ["--address", "127.0.0.2"]
        restart_daemon()
        await until(shows_old_address, 60, "the status names the new address")
        assert (await cluster.endpoint("a")).launch == endpoint.launch
