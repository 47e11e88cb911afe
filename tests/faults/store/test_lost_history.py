"""A restored or wiped etcd stops no engine, fails no request and repeats no tool call, whatever restarts first."""

import asyncio
import json
import os
import shutil
import signal

import pytest

from infctl.adapters.etcd import EtcdStore
from infctl.adapters.etcd_server import EmbeddedEtcd
from infctl.domain.ids import stream_id
from infctl.sdk import AsyncClient, ToolOutcomeUnknown
from infctl.store.codec import encode
from infctl.store.records.cluster import Host
from infctl.store.stamp import now_ms
from tests.support.clients.conversations import in_background
from tests.support.clients.stream_client import Seen, body, until, watch
from tests.support.clients.traffic import traffic
from tests.support.clusters.cluster import BIN
from tests.support.clusters.templated import templated
from tests.support.store.etcd import store_on
from tests.support.store.valkey import running_valkey

pytestmark = [pytest.mark.faults, pytest.mark.timeout(600)]


def back_up(cluster):
    cluster.etcd.freeze()
    shutil.copytree(cluster.folder / "etcd/data", cluster.folder / "backup/data")
    cluster.etcd.thaw()


async def bump_backup(cluster):
    """Do what `--bump-revision --mark-compacted` does, which only etcdutl has."""
    server = EmbeddedEtcd(cluster.folder / "backup", binary=cluster.etcd.binary.path, unsafe_no_fsync=True)
    try:
        async with store_on((await server.start()).endpoint) as store:
            while await store.put("filler", b"") < cluster.store.revision + 1000:
                pass
            await store.compact(store.revision, physical=True)
    finally:
        await server.stop()


async def restore(cluster):
    cluster.etcd.kill()
    shutil.rmtree(cluster.folder / "etcd/data")
    if (cluster.folder / "backup").exists():
        shutil.copytree(cluster.folder / "backup/data", cluster.folder / "etcd/data")
    await cluster.etcd.start()
    await cluster.store.close()
    cluster.store = EtcdStore([cluster.etcd.endpoint])


async def assert_registered_again(cluster, endpoints):
    for old in endpoints:
        (new,) = await cluster.ready(old.group, above=old.generation, timeout=120)
        assert new.launch == old.launch


async def find_differences(cluster):
    _, out, _ = await cluster.cli("doctor", "-o", "json")
    return [check["message"] for check in json.loads(out)["checks"] if check["check"] == "restore"]


async def run_tool(cluster, key=None):
    """Return the call's key, if it has run."""
    async with AsyncClient(cluster.url, retries=20) as client:
        tool = client.tool(name="pay")(lambda key: key)
        return await tool(key or f"call_{stream_id(int(now_ms()), os.urandom(11))}_0")


async def assert_not_run_again(cluster, key):
    with pytest.raises(ToolOutcomeUnknown, match="lost history"):
        await run_tool(cluster, key)


@pytest.mark.long  # CI restores such a snapshot in tests/root/test_cluster_life.py
@pytest.mark.parametrize("how", ["older", "bumped", "gateway first"])
async def test_a_snapshot_from_before_a_rollout(tmp_path, how):
    async with templated(tmp_path, nodes=2, replicas=2) as cluster:
        back_up(cluster)
        template = cluster.template(max_queued=65)
        await cluster.apply_pool(2, template)
        groups = await cluster.settled()
        endpoints = await cluster.ready(*groups)
        paid = await run_tool(cluster)
        if how == "bumped":
            await bump_backup(cluster)
        if how == "gateway first":
            await asyncio.sleep(2)  # for its routing snapshot
            cluster.processes["gateway"].kill()
            cluster.processes["gateway"].wait()
            for daemon in cluster.daemons.values():
                daemon.signal(signal.SIGKILL)
                await daemon.ended()
            await restore(cluster)
            await cluster.start_gateway()

            async def serves():
                return (await cluster.get(f"{cluster.url}/ready"))["groups"] == sorted(groups)

            await until(serves, 30, "the gateway routes to what runs")
        async with traffic(cluster.url, 3.0) as load:
            stream = asyncio.create_task(watch(cluster.url, body(tokens=400)))
            await asyncio.sleep(1)
            if how == "gateway first":
                for daemon in cluster.daemons.values():
                    daemon.start()
            else:
                await restore(cluster)
            await assert_registered_again(cluster, endpoints)
            await assert_not_run_again(cluster, paid)
            assert len((await stream).ids) == 400
            differences = await find_differences(cluster)
            assert all(f"group/{group} runs on" in str(differences) for group in groups), differences
            assert (await watch(cluster.url, body(tokens=5), headers={"idempotency-key": "stored"})).done

            await cluster.apply_pool(2, template)
            assert (await cluster.cli("controller", "resume", "--yes"))[0] == 0
            assert await cluster.settled() == groups
            await assert_registered_again(cluster, endpoints)
            assert not await find_differences(cluster)
        assert not load.failures


async def test_a_group_on_two_hosts_outlives_a_wiped_store(tmp_path):
    async with templated(tmp_path, nodes=2) as cluster:
        await cluster.apply_pool(0, roles={})
        spec = cluster.template(name="a", pool="tiny", node="n1", tp=2, hosts=[Host(node="n1"), Host(node="n2")])
        await cluster.store.put(cluster.keys.group_spec("a"), encode(spec))
        endpoints = await cluster.ready("a", timeout=120)
        peer_key = (await cluster.store.get(cluster.keys.peer_key)).value
        paid = await run_tool(cluster)
        async with traffic(cluster.url, 3.0) as load:
            cluster.daemons["n2"].signal(signal.SIGSTOP)  # the owner is back before its member
            try:
                await restore(cluster)
                await assert_not_run_again(cluster, paid)
                await assert_registered_again(cluster, endpoints)
                assert "pool/tiny was missing" in str(await find_differences(cluster))
                assert (await cluster.endpoint("a")).state == "ready"
            finally:
                cluster.daemons["n2"].signal(signal.SIGCONT)
            assert (await until(lambda: cluster.store.get(cluster.keys.peer_key), 30, "the peer key")).value == peer_key
            await assert_registered_again(cluster, endpoints)
            rank_key = cluster.keys.group_rank("a", endpoints[0].launch, "n2")
            await until(lambda: cluster.store.get(rank_key), 120, "the member has registered again")

            back_up(cluster)  # only a claim gets lost, and the revision does not show it
            paid = await run_tool(cluster)
            await bump_backup(cluster)
            await restore(cluster)
            await assert_not_run_again(cluster, paid)
            assert await run_tool(cluster)
        assert not load.failures


@pytest.mark.simulated
async def test_streams_are_recorded_again_within_seconds_of_a_wipe(tmp_path):
    async with templated(tmp_path, nodes=1, replicas=1) as cluster:
        seen = Seen()
        async with in_background(watch(cluster.url, body(tokens=5000), seen, timeout=600)):
            await until(lambda: seen.ids, 30, "the answer begins")
            await restore(cluster)
            await until(lambda: cluster.stream(seen.stream), 10, "the stream has a record", every=0.5, exactly=True)
            assert not seen.done


@pytest.mark.long
async def test_one_replica_with_valkey_and_workers_outlives_a_wiped_store(tmp_path, monkeypatch):
    async with running_valkey(tmp_path / "valkey") as valkey:
        for name, value in valkey.env.items():
            monkeypatch.setenv(name, value)
        config = tmp_path / "workers.yaml"
        config.write_text(json.dumps({"workers": 2, "requestStore": valkey.settings}))
        gateway = (str(BIN / "infctl-gateway"), "--config", str(config))
        async with templated(tmp_path, nodes=1, replicas=1, gateway=gateway) as cluster:
            endpoints = await cluster.ready("tiny-0")
            async with traffic(cluster.url, 3.0) as load:
                await restore(cluster)
                await assert_registered_again(cluster, endpoints)
                await until(lambda: cluster.store.get(cluster.keys.request_store), 90, "Valkey's address is back")
            assert not load.failures
