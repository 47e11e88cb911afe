"""Gateway clients do not notice when one of three etcd members dies or freezes."""

import asyncio
from pathlib import Path

import psutil
import pytest

from infctl.ports.store import KeyValue
from infctl.store.records.cluster import StreamRecord
from tests.support.clients.stream_client import Seen, body, until, watch
from tests.support.clients.traffic import traffic
from tests.support.clusters.cluster import Cluster, running
from tests.support.store.etcd import LiveCluster, LiveEtcd

pytestmark = [pytest.mark.faults, pytest.mark.timeout(240)]

RATE = 5.0
LEASE_S = 10.0


async def leases(cluster: Cluster) -> dict[str, int]:
    """The lease of every key that says who lives: the node, the gateway, the endpoints."""
    keys = cluster.keys
    kvs: list[KeyValue] = []
    for prefix in (keys.nodes, keys.gateways, keys.endpoints):
        kvs += (await cluster.store.range(prefix)).kvs
    return {kv.key: kv.lease for kv in kvs if kv.lease and kv.key != keys.controller_leader}


def connected(cluster: Cluster, name: str) -> list[LiveEtcd]:
    """The members to which a process of the cluster has a connection."""
    etcds: LiveCluster = cluster.etcd
    remotes = [c.raddr for c in psutil.Process(cluster.processes[name].pid).net_connections("tcp") if c.raddr]
    return [member for member in etcds.members if int(member.endpoint.rpartition(":")[2]) in {a.port for a in remotes}]


async def test_streams_survive_killed_and_frozen_members(tmp_path: Path) -> None:
    async with running(tmp_path, sim=("--sim-decode-seconds", "0.05"), etcd_members=3) as cluster:
        etcds: LiveCluster = cluster.etcd
        before = {e.group: e for e in await cluster.ready("a", "b")}
        engines = {p.pid for group in before for p in await cluster.tree(group)}
        await cluster.gateway_caught_up()
        leases_before = await leases(cluster)
        assert len(leases_before) == 4, leases_before
        tokens = 500  # 25 s: longer than a lease behind each fault
        async with traffic(cluster.url, RATE) as load:
            seen = [Seen() for _ in range(2)]
            streams = [
                asyncio.create_task(watch(cluster.url, body(tokens=tokens), client, group="ab"[n % 2], timeout=200))
                for n, client in enumerate(seen)
            ]
            await until(lambda: all(len(client.ids) > 20 for client in seen), 20, "every stream runs")

            leader = await etcds.leader()
            leader.kill()
            await asyncio.sleep(6.0)
            await leader.start()
            await etcds.leader()
            # usually one; during the election the daemon may have turned to the other one and back
            for frozen in connected(cluster, "noded"):
                was_leader = frozen is await etcds.leader()
                frozen.freeze()
                await asyncio.sleep(LEASE_S + 1.0)
                assert set(connected(cluster, "noded")) - {frozen}, "it went to another member"
                assert await leases(cluster) == leases_before, "a lease was lost while its member hung"
                if was_leader:
                    # a leader that thaws after that long may end leases by its own clock before it hears that it
                    # was replaced (etcd before 3.4.31); then they are really lost, which is another test
                    frozen.kill()
                    await frozen.start()
                else:
                    frozen.thaw()
                await etcds.leader()
            await asyncio.gather(*streams)
        assert load.failures == [] and load.served == load.sent > 20 * RATE
        for client in seen:
            assert client.error is None and client.broken == [] and client.done and len(client.ids) == tokens
        assert [client.ids for client in seen] == [seen[0].ids] * len(seen)
        assert {e.group: e for e in await cluster.ready("a", "b")} == before, "no restart, no new generation"
        assert {p.pid for group in before for p in await cluster.tree(group)} == engines
        assert await leases(cluster) == leases_before and await cluster.faults() == []
        for client in seen:
            record = await until(lambda name=client.stream: _find_completed(cluster, name), 20, "the record of its end")
            assert record.migrations == 0


async def _find_completed(cluster: Cluster, stream: str) -> StreamRecord | None:
    record = await cluster.stream(stream)
    return record if record is not None and record.state == "COMPLETED" else None
