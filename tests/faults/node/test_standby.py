"""A standby launch takes over after a crash, and never gets in the way of a cold start."""

import os
from collections.abc import AsyncIterator
from pathlib import Path

import psutil
import pytest
import pytest_asyncio

from infctl.store.records.cluster import Generation
from tests.support.clients.openai_load import LongStream
from tests.support.clusters.cluster import Cluster, running
from tests.support.clusters.standby import process_tree, try_gate_without_key, wait_gone, wait_standby
from tests.support.gpu.gpu_cluster import kill_daemon

pytestmark = [pytest.mark.faults, pytest.mark.asyncio(loop_scope="module"), pytest.mark.timeout(300)]

SPEC = {"tp": 1, "standby": True, "restart": {"attempts": 50, "firstDelaySeconds": 0.1, "maxDelaySeconds": 0.1}}


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def cluster(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Cluster]:
    async with running(tmp_path_factory.mktemp("standby"), ["a"], **SPEC) as cluster:
        yield cluster


async def crash(cluster: Cluster) -> str:
    """Kill the scheduler, and return the launch that serves next."""
    (before,) = await cluster.ready("a")
    (await cluster.rank("a", 0)).kill()
    (after,) = await cluster.ready("a", above=before.generation)
    return after.launch


async def test_standby_continues_streams_without_backoff(cluster: Cluster) -> None:
    await cluster.apply_groups(["a"], sim=[], **SPEC | {"restart": {"firstDelaySeconds": 60}})
    expected = await LongStream(cluster.url, 40).task
    for _ in range(2):
        standby = await wait_standby(cluster, "a")
        assert (await cluster.read_record(cluster.keys.group_generation("a"), Generation)).launch != standby.launch
        assert try_gate_without_key(standby.pid) == {401}
        stream = await LongStream(cluster.url, 40).started()
        assert await crash(cluster) == standby.launch
        assert (await cluster.tree("a"))[0].pid == standby.pid
        assert await stream.task == expected
    standby = await wait_standby(cluster, "a")
    _, page, _ = await cluster.cli("describe", "group/a")
    assert standby.launch in page
    assert all(f"{stage} " in page for stage in ("prepare", "standby", "engine", "warmup", "checks")), page


async def test_changed_spec_replaces_standby(cluster: Cluster) -> None:
    old = await wait_standby(cluster, "a")
    processes = process_tree(old)
    await cluster.apply_groups(["a"], sim=["--sim-load-seconds", "0.11"], **SPEC)
    new = await wait_standby(cluster, "a", after=old)
    assert "0.11" in psutil.Process(new.pid).cmdline()
    await wait_gone(processes)


@pytest.mark.simulated
async def test_changed_model_starts_cold(cluster: Cluster) -> None:
    standby = await wait_standby(cluster, "a")
    os.utime(cluster.folder / "model" / "config.json")
    assert await crash(cluster) != standby.launch


@pytest.mark.simulated
async def test_dead_standby_is_replaced(cluster: Cluster) -> None:
    standby = await wait_standby(cluster, "a")
    launch = (await cluster.status("a")).launch
    processes = process_tree(standby)
    processes[-1].kill()
    await wait_standby(cluster, "a", after=standby)
    await wait_gone(processes)
    assert (await cluster.status("a")).launch == launch
    assert await cluster.events("standby.failed")


@pytest.mark.simulated
async def test_frozen_standby_starts_cold(cluster: Cluster) -> None:
    standby = await wait_standby(cluster, "a")
    processes = process_tree(standby)
    processes[0].suspend()
    assert await crash(cluster) != standby.launch
    await wait_gone(processes)


async def test_standby_is_adopted(cluster: Cluster) -> None:
    standby = await wait_standby(cluster, "a")
    (endpoint,) = await cluster.ready("a")
    scheduler = await cluster.rank("a", 0)
    await kill_daemon(cluster)
    scheduler.kill()
    cluster.start_daemon()
    (endpoint,) = await cluster.ready("a", above=endpoint.generation)
    assert endpoint.launch == standby.launch


@pytest.mark.simulated
async def test_restart_uses_standby(cluster: Cluster) -> None:
    standby = await wait_standby(cluster, "a")
    (endpoint,) = await cluster.ready("a")
    code, out, err = await cluster.cli("restart", "group/a", "--allow-below-min", "--yes", "--confirm", "a")
    assert code == 0, out + err
    (endpoint,) = await cluster.ready("a", above=endpoint.generation)
    assert endpoint.launch == standby.launch


async def test_drain_ends_standby(cluster: Cluster) -> None:
    processes = process_tree(await wait_standby(cluster, "a"))
    code, out, err = await cluster.cli("drain", "group/a", "--allow-below-min", "--yes", "--confirm", "a")
    assert code == 0, out + err
    await wait_gone(processes)


async def test_fixed_port_is_refused(cluster: Cluster) -> None:
    with pytest.raises(AssertionError, match="a standby needs a port of its own"):
        await cluster.apply_groups(["b"], sim=[], port=23000, **SPEC)


@pytest.mark.simulated
async def test_starting_standby_is_used(tmp_path: Path) -> None:
    async with running(tmp_path, ["a"], sim=["--sim-import-seconds", "10"], **SPEC) as cluster:
        standby = await wait_standby(cluster, "a", "starting")
        if not standby.pid:
            standby = await wait_standby(cluster, "a", "starting", after=standby)
        assert await crash(cluster) == standby.launch


@pytest.mark.simulated
async def test_a_standby_whose_gate_needs_no_key_is_ended(tmp_path: Path) -> None:
    async with running(tmp_path, ["a"], sim=["--sim-plugin", "missing"], **SPEC) as cluster:
        assert "the plugin did not load" in (await wait_standby(cluster, "a", "failed")).message
        await cluster.apply_groups(["a"], sim=[], enginePlugin=False, **SPEC)
        assert "spec.enginePlugin is false" in (await wait_standby(cluster, "a", "blocked")).message


async def test_gate_stays_off_the_engine_address(tmp_path: Path) -> None:
    own = {"b": ["--sim-plugin", "missing"]}
    async with running(tmp_path, daemon=["--address", "127.0.0.2"], own=own, **SPEC) as cluster:
        processes = process_tree(await wait_standby(cluster, "a"))
        assert {socket.laddr.ip for process in processes for socket in process.net_connections()} == {"127.0.0.1"}
        assert "the plugin did not load" in (await wait_standby(cluster, "b", "failed")).message
        cluster.processes["noded"].terminate()
        await wait_gone(processes)
