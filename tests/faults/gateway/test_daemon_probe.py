"""Without news from etcd, a gateway still stops routing to a terminated or unregistered worker (R5)."""

import asyncio
import contextlib
import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import psutil
import pytest

from infctl.ports.store import Delete
from infctl.store.codec import decode
from infctl.store.records.cluster import EndpointRecord, Secret
from infctl_daemon.gateway.routing.table import UNREGISTERED_GRACE
from tests.support.clients.readapi import ask
from tests.support.clients.stream_client import body, until, watch
from tests.support.clusters.cluster import Cluster, running
from tests.support.network.proxy import Proxy
from tests.support.store.etcd import BINARIES, LiveEtcd

pytestmark = [pytest.mark.faults, pytest.mark.timeout(240)]

FAST = ("--sim-decode-seconds", "0.02")
# an engine that goes on answering after its SIGTERM, until the test ends it
STUBBORN = (*FAST, "--sim-fault", "ignore_sigterm:on=true")


@asynccontextmanager
async def with_a_stubborn_b(folder: Path) -> AsyncIterator[tuple[Cluster, EndpointRecord, EndpointRecord]]:
    async with running(folder, ("a",), tp=1, sim=FAST) as cluster:
        await cluster.apply_groups(["b"], tp=1, sim=STUBBORN, drain={"killGraceSeconds": 200})
        a, b = await cluster.ready("a", "b")
        processes = await cluster.tree("b")
        try:
            yield cluster, a, b
        finally:
            for process in processes:
                with contextlib.suppress(psutil.NoSuchProcess):
                    process.kill()


async def key_of(cluster: Cluster, group: str) -> str:
    kv = await cluster.store.get(cluster.keys.secret(group))
    assert kv is not None
    return decode(Secret, kv.value).api_key


async def answers_probe(endpoint: EndpointRecord, key: str) -> bool:
    """The engine says yes to the probe that a gateway would believe."""
    return (await ask(f"{endpoint.url}/v1/loads?include=core", key))[0] == 200


async def end_launch(cluster: Cluster, group: str) -> None:
    """Delete the group's specification and wait until its daemon is ending the launch."""
    await cluster.store.txn([], [Delete(cluster.keys.group_spec(group))])

    async def ending() -> bool:
        return (await cluster.status(group)).phase == "ending"

    await until(ending, 10, "the launch is being ended")


async def routable(cluster: Cluster) -> list[str]:
    launches = (await cluster.get(cluster.admin + "/v1/status"))["routable"]
    assert isinstance(launches, list)
    return launches


async def wait_until_routable(cluster: Cluster, *launches: str, seconds: float) -> None:
    async def are_routable() -> bool:
        return await routable(cluster) == sorted(launches)

    await until(are_routable, seconds, f"only {launches} are routable")


@pytest.mark.simulated
async def test_start_without_etcd_skips_an_ended_launch(tmp_path: Path) -> None:
    async with with_a_stubborn_b(tmp_path) as (cluster, a, b):
        key = await key_of(cluster, "b")
        file = tmp_path / "gateway" / "gw1.snapshot.json"

        def is_in_snapshot() -> bool:
            snapshot = json.loads(file.read_bytes()) if file.exists() else {"secrets": {}}
            return {s["launch"] for s in snapshot["secrets"].values()} == {a.launch, b.launch}

        await until(is_in_snapshot, 10, "both are in the snapshot")
        cluster.processes["gateway"].kill()
        cluster.processes["gateway"].wait(10)
        await end_launch(cluster, "b")
        cluster.etcd.freeze()
        try:
            await cluster.start_gateway()
            await wait_until_routable(cluster, a.launch, seconds=10)
            assert await answers_probe(b, key), "its engine would have been believed"
            refused = await watch(cluster.url, body(tokens=5), group="b")
            assert refused.error is not None and refused.error["type"] == "unavailable"
            served = await watch(cluster.url, body(tokens=5))
            assert served.error is None and len(served.ids) == 5
            assert list(await cluster.get(cluster.admin + "/v1/launches")) == [a.launch]
        finally:
            cluster.etcd.thaw()


@asynccontextmanager
async def proxy_to(target: str) -> AsyncIterator[Proxy]:
    proxy = Proxy(target)
    await proxy.heal()
    try:
        yield proxy
    finally:
        await proxy.close()


@pytest.mark.simulated
async def test_partitioned_gateway_learns_of_an_ended_launch(tmp_path: Path) -> None:
    async with with_a_stubborn_b(tmp_path) as (cluster, a, b), proxy_to(cluster.etcd.endpoint) as proxy:
        cluster.processes["gateway"].terminate()
        cluster.processes["gateway"].wait(15)
        cluster.gateway_flags = ["--endpoints", proxy.endpoint]
        await cluster.start_gateway()
        await cluster.ready("a", "b")
        key = await key_of(cluster, "b")
        proxy.swallow()
        await end_launch(cluster, "b")
        await wait_until_routable(cluster, a.launch, seconds=20)
        assert await answers_probe(b, key), "its engine would have gone on being fed"
        served = [await watch(cluster.url, body(tokens=5)) for _ in range(4)]
        assert [s for s in served if s.error or len(s.ids) != 5] == []
        proxy.pass_on()


async def test_partitioned_daemons_worker_keeps_serving(tmp_path: Path) -> None:
    etcd = await LiveEtcd(BINARIES[0], tmp_path / "etcd").start()
    cluster = Cluster(tmp_path, etcd, record=False)
    try:
        async with proxy_to(etcd.endpoint) as proxy:
            config = tmp_path / "node.yaml"
            limits = {"loadsPollSeconds": 0.4, "stallSeconds": 1.2, "probeSeconds": 0.3, "leaseTtlSeconds": 4}
            config.write_text(json.dumps({"apiVersion": "infctl/v1", "kind": "NodeConfig", "limits": limits}))
            cluster.daemon_flags = ["--endpoints", proxy.endpoint, "--config", str(config)]
            cluster.start_daemon()
            await cluster.start_gateway()
            await cluster.apply_groups(["a"], tp=1, sim=FAST)
            (a,) = await cluster.ready("a")
            proxy.swallow()

            async def gone() -> bool:
                return await cluster.endpoint("a") is None

            await until(gone, 20, "its registration is gone")
            await asyncio.sleep(2 * UNREGISTERED_GRACE)
            status = await cluster.get(cluster.admin + "/v1/status")
            assert status["in_doubt"] == [a.launch]
            assert (await watch(cluster.url, body(tokens=5))).error is None
            proxy.pass_on()
            (registered,) = await cluster.ready("a", above=a.generation)
            assert registered.launch == a.launch, "the same launch under its next generation"
            served = await watch(cluster.url, body(tokens=5))
            assert served.error is None and len(served.ids) == 5
    finally:
        await cluster.close()
        await etcd.close()
