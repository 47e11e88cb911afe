"""`infctl doctor` names the present cause of an outage, and is clean once that has gone."""

import asyncio
import json
import resource
import socket

import pytest
import pytest_asyncio

from infctl_daemon.node.host_conditions import INTERVAL
from tests.support.clusters.cluster import running
from tests.support.clusters.lenient_timers import LIMITS, lenient_timers
from tests.support.doctor import wait_for_finding, wait_until_clean
from tests.support.store.valkey import running_valkey

pytestmark = [pytest.mark.faults, pytest.mark.timeout(400), pytest.mark.asyncio(loop_scope="module")]

RESTART = {"firstDelaySeconds": 0.2, "maxDelaySeconds": 0.5, "attempts": 1000}


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def cluster(tmp_path_factory):
    folder = tmp_path_factory.mktemp("doctor")
    async with running(folder, ("a",), tp=1, restart=RESTART, **lenient_timers(folder)) as cluster:
        await wait_until_clean(cluster)
        yield cluster


async def run_cli(cluster, *words):
    code, out, err = await cluster.cli(*words)
    assert code == 0, out + err
    return out


async def read_first_failure(cluster):
    code, out, _ = await cluster.cli("doctor")
    assert code == 1, out
    return " ".join(out.splitlines()[1].split())


async def test_failed_group_comes_first_with_its_cause(cluster):
    model = cluster.folder / "model"
    model.rename(model.with_name("unmounted"))
    await wait_for_finding(cluster, "^WARN hosts: node/n1: the model at .* cannot be read")
    assert "ModelMissing" in await run_cli(cluster, "describe", "node/n1")
    await run_cli(cluster, "doctor")  # it still serves

    (await cluster.tree("a"))[0].kill()
    await wait_for_finding(cluster, "^BAD", "group/a has failed: model-missing")
    row = await read_first_failure(cluster)
    assert row.startswith("BAD pools pool/tiny does not serve: group/a") and "model-missing" in row

    model.with_name("unmounted").rename(model)
    await run_cli(cluster, "restart", "group/a", "--yes", "--allow-below-min")
    await wait_until_clean(cluster)


async def test_loop_is_named_in_every_phase(cluster):
    with socket.create_server(("127.0.0.1", 0)) as other_program:
        await cluster.apply_groups(["a"], tp=1, sim=(), restart=RESTART, port=other_program.getsockname()[1])
        (await cluster.tree("a"))[0].kill()
        await wait_for_finding(cluster, "^BAD", "group/a is spawning.*, after port-taken")
        assert "port-taken" in await read_first_failure(cluster)
    await wait_until_clean(cluster)


async def test_waiting_drain_says_for_what(cluster):
    await run_cli(cluster, "drain", "group/a", "--yes", "--no-wait")
    await wait_for_finding(cluster, "operations: the drain of group/a waits for .*[mM]in")
    await run_cli(cluster, "undrain", "group/a", "--yes")
    await wait_until_clean(cluster)


async def test_full_disk_is_written_to_etcd_once(cluster):
    pid = cluster.processes["noded"].pid
    limits = resource.prlimit(pid, resource.RLIMIT_FSIZE)
    resource.prlimit(pid, resource.RLIMIT_FSIZE, (0, limits[1]))
    for folder in ("/dev/shm", "/run", "/node", "/node/logs"):
        await wait_for_finding(cluster, f"hosts: node/n1: .*{folder} cannot be written")
    status = await cluster.store.get(cluster.keys.node_status("n1"))
    await asyncio.sleep(INTERVAL + 1.0)
    assert await cluster.store.get(cluster.keys.node_status("n1")) == status
    resource.prlimit(pid, resource.RLIMIT_FSIZE, limits)
    await wait_until_clean(cluster)


@pytest.mark.parametrize("mode", ["single", pytest.param("cluster", marks=pytest.mark.long)])
async def test_dead_request_store_is_named_and_nothing_is_to_be_deleted(tmp_path, mode):
    timers = lenient_timers(tmp_path)
    async with running_valkey(tmp_path / "valkey", mode) as valkey:
        (tmp_path / "gateway.yaml").write_text(json.dumps({"limits": LIMITS, "requestStore": valkey.settings}))
        async with running(tmp_path, (), daemon_env=valkey.env, **timers) as cluster:
            await wait_for_finding(cluster, "^OK request-store", may_be_over=True)
            server = valkey.servers[-1]
            server.kill()
            await wait_for_finding(cluster, rf"^BAD request-store: \S+ .*{server.port}")
            code, out, _ = await cluster.cli("doctor")
            assert code == 1 and "etcdctl del" not in out and "cannot be decoded" not in out
            await server.start()
            await wait_until_clean(cluster)
