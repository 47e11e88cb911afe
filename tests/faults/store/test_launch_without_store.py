"""An engine that crashes while etcd is away loads at once, and serves as soon as etcd is back."""

import asyncio
import time

import pytest

from infctl_daemon.proc.state_file import StateFile
from tests.support.clients.stream_client import body, watch
from tests.support.clusters.cluster import running
from tests.support.clusters.standby import find_next_launch, wait_gone, wait_standby

pytestmark = [pytest.mark.faults, pytest.mark.simulated]

LOAD_SECONDS = 100
SPEC = {"tp": 1, "sim": ("--sim-load-seconds", str(LOAD_SECONDS)), "patience": 3 * LOAD_SECONDS}


async def crash_without_store(cluster):
    (before,) = await cluster.ready("a")
    rank = await cluster.rank("a", 0)
    cluster.etcd.freeze()
    rank.kill()
    return before


async def check_it_serves_soon(cluster, before, main):
    cluster.etcd.thaw()
    thawed_at = time.monotonic()
    await cluster.ready("a", above=before.generation, timeout=3 * LOAD_SECONDS)
    assert time.monotonic() - thawed_at < LOAD_SECONDS / 2
    assert (await cluster.tree("a"))[0].pid == main.pid
    assert len((await watch(cluster.url, body(tokens=5))).ids) == 5
    assert [fault.launch for fault in await cluster.faults()] == [before.launch]


@pytest.mark.parametrize("settings", [{}, {"standby": True}, {"port": 23000}, {"enginePlugin": False}], ids=str)
async def test_load_overlaps_the_outage(tmp_path, settings):
    async with running(tmp_path, ["a"], **SPEC, **settings) as cluster:
        if "standby" in settings:
            await wait_standby(cluster, "a")
        before = await crash_without_store(cluster)
        main = await find_next_launch(cluster)
        await asyncio.sleep(LOAD_SECONDS + 20)
        await check_it_serves_soon(cluster, before, main)


async def test_failed_load_is_tried_again(tmp_path):
    async with running(tmp_path, ["a"], **SPEC) as cluster:
        before = await crash_without_store(cluster)
        first = await find_next_launch(cluster)
        first.kill()
        await asyncio.sleep(LOAD_SECONDS + 20)
        await check_it_serves_soon(cluster, before, await find_next_launch(cluster))


async def test_next_daemon_takes_the_load_over(tmp_path):
    async with running(tmp_path, ["a"], **SPEC) as cluster:
        before = await crash_without_store(cluster)
        main = await find_next_launch(cluster)
        cluster.processes["noded"].kill()
        cluster.processes["noded"].wait(5)
        cluster.start_daemon()
        await asyncio.sleep(LOAD_SECONDS + 20)
        await check_it_serves_soon(cluster, before, main)


async def test_group_without_restarts_stays_down(tmp_path):
    async with running(tmp_path, ["a"], restart={"attempts": 0}, **SPEC) as cluster:
        await crash_without_store(cluster)
        await asyncio.sleep(30)
        assert not StateFile(cluster.folder / "node" / "standby").groups()
        cluster.etcd.thaw()


async def test_deleting_the_group_ends_the_load(tmp_path):
    async with running(tmp_path, ["a"], **SPEC) as cluster:
        await crash_without_store(cluster)
        main = await find_next_launch(cluster)
        cluster.etcd.thaw()
        code, out, err = await cluster.cli("delete", "group/a", "--force", "--confirm", "a")
        assert code == 0, out + err
        await wait_gone([main])
