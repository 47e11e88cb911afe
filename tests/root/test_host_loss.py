"""Hosts are partitioned from etcd or from each other, or lose power.

The tests share one cluster in network namespaces. Host `c` runs the gateway and the group `other` and never fails.
Each test starts its own group on hosts `a` and `b`.
"""

import asyncio
from collections.abc import AsyncIterator

import pytest
import pytest_asyncio

from infctl.store.records.cluster import EndpointRecord, GroupSpec, Health
from tests.support.clusters.noded import until
from tests.support.needs import need
from tests.support.network import netns
from tests.support.network.hosts_cluster import STORE, HostedCluster, hosted
from tests.support.network.hosts_streams import SLOW, more, routable, streaming

pytestmark = [pytest.mark.root, pytest.mark.faults, pytest.mark.asyncio(loop_scope="module")]


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def shared(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[HostedCluster]:
    need(netns.why_not())
    async with hosted(tmp_path_factory.mktemp("hosts"), "a", "b", "c", gateway="c") as cluster:
        await cluster.apply(cluster.spec("other", node="c", engine_args=SLOW))
        yield cluster


@pytest_asyncio.fixture(loop_scope="module")
async def cluster(shared: HostedCluster) -> AsyncIterator[HostedCluster]:
    """Provide the cluster, and afterwards repair it and delete the test's group."""
    yield shared
    await shared.delete("g")
    shared.hosts.restore()
    for daemon in shared.daemons.values():
        if daemon.process is None:
            daemon.start(stop_groups=False)
    await asyncio.gather(*map(shared.registered, shared.daemons))
    await shared.gone("g")
    await shared.status("g", phase="idle")


async def serve(cluster: HostedCluster, spec: GroupSpec) -> EndpointRecord:
    """Start the group and wait until the gateway routes to it and to `other`."""
    await cluster.apply(spec)
    endpoint = await cluster.ready("g")
    other = await cluster.ready("other")
    await routable(cluster, endpoint.launch, other.launch)
    return endpoint


def on_both(cluster: HostedCluster, **more: object) -> GroupSpec:
    return cluster.spread(over=("a", "b"), engine_args=SLOW, **more)


async def wait_for_endpoint_state(cluster: HostedCluster, state: str | None) -> None:
    """Wait until the group's endpoint has this state, or is gone if `state` is None."""

    async def has_state() -> bool:
        endpoint = await cluster.endpoint("g")
        return (endpoint and endpoint.state) == state

    await until(has_state, why=f"the endpoint is {state}")


@pytest.mark.parametrize(
    "over", [pytest.param(("a",), marks=pytest.mark.long), ("a", "b")], ids=["one-host", "two-hosts"]
)
async def test_owner_cut_from_etcd_keeps_launch(cluster: HostedCluster, over: tuple[str, ...]) -> None:
    first = await serve(cluster, cluster.spread(over=over, engine_args=SLOW))
    assert cluster.hosts.a.address in first.url
    processes = cluster.now()
    async with streaming(cluster, "g") as seen:
        cluster.hosts.cut("a", STORE)
        await wait_for_endpoint_state(cluster, None)
        await more(seen, 150 if "b" in over else 30)  # longer than a member takes to give up on its owner
        cluster.hosts.heal("a", STORE)
        await wait_for_endpoint_state(cluster, "ready")
        republished = await cluster.ready("g")
        assert (republished.launch, republished.generation, republished.url) == (
            first.launch,
            first.generation + 1,
            first.url,
        )
        await routable(cluster, first.launch, (await cluster.ready("other")).launch)
        await more(seen, 10)
    assert not any("migrated" in comment for comment in seen.comments)
    assert cluster.now() == processes
    assert await cluster.store.get(cluster.keys.fault("g", first.launch)) is None
    code, out, err = await cluster.cli("b", "get", "group/g", "--no-headers")
    assert code == 0 and "Ready" in out, out + err


async def test_member_cut_from_etcd_then_owner_power_loss(
    cluster: HostedCluster,
) -> None:
    first = await serve(cluster, on_both(cluster))
    processes = cluster.now()
    cluster.hosts.cut("b", STORE)
    await wait_for_endpoint_state(cluster, "unfit")
    cluster.hosts.heal("b", STORE)
    await wait_for_endpoint_state(cluster, "ready")
    republished = await cluster.ready("g")
    assert (republished.launch, republished.generation) == (first.launch, first.generation)
    assert cluster.now() == processes
    assert await cluster.store.get(cluster.keys.fault("g", first.launch)) is None

    async with streaming(cluster, "g") as seen:
        cluster.power_off("a")
        assert (await cluster.fault(first.launch, "g")).by == "node/b"
        await more(seen, 30)
    await cluster.gone("g")
    await routable(cluster, (await cluster.ready("other")).launch)


async def test_a_partition_within_a_group_migrates_its_stream(cluster: HostedCluster) -> None:
    """Both hosts still reach etcd and the gateway, so only the hang deadline ends the launch."""
    first = await serve(cluster, on_both(cluster, health=Health(hang=6.0, warmup=False)))
    processes = cluster.now()
    async with streaming(cluster, "g") as seen:
        cluster.hosts.cut("a", "b")
        notice = await cluster.fault(first.launch, "g")
        await more(seen, 30)
    assert notice.reason in ("hang", "process-exited")
    await cluster.ended(processes)
    cluster.hosts.heal("a", "b")
    await cluster.ready("g", not_launch=first.launch)


async def test_member_power_loss_ends_launch(cluster: HostedCluster) -> None:
    first = await serve(cluster, on_both(cluster))
    processes = cluster.now()
    async with streaming(cluster, "g") as seen:
        cluster.power_off("b")
        notice = await cluster.fault(first.launch, "g")
        assert notice.by == "node/a" and notice.reason in ("hang", "host-lost")
        await more(seen, 30)
    await cluster.ended(processes)

    async def names_missing_host() -> bool:
        message = (await cluster.status("g")).message
        return "node/b" in message and "no daemon is registered" in message

    await until(names_missing_host, why="the status names the missing host")
    cluster.hosts.power_on("b")
    cluster.daemons["b"].start(stop_groups=False)
    second = await cluster.ready("g", not_launch=first.launch)
    assert set(await cluster.parts(second.launch)) == {"a", "b"}

    processes = cluster.now()
    cluster.power_off("b")
    assert (await cluster.fault(second.launch, "g", seconds=60.0)).by == "node/a"
    await cluster.ended(processes)
