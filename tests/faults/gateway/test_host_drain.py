"""`infctl drain node/NAME` includes the gateway NAME, and warns about etcd's quorum."""

import asyncio
import contextlib
from collections.abc import AsyncIterator
from pathlib import Path

import aiohttp
import pytest
import pytest_asyncio

from infctl.client.ops import host_gateway
from infctl.client.ops.host_gateway import NO_OTHER_GATEWAY, drain_host_gateway
from infctl.client.state.read import read_prefixes
from infctl.domain.errors import StoreError
from infctl.store.codec import encode
from infctl.store.records.cluster import NodeSpec
from infctl.view.state.intents import open_intents
from tests.support.clients.openai_load import LIMITS, Engines, LongStream, engines, steady_load
from tests.support.clients.stream_client import until
from tests.support.clusters.cluster import BIN, Cluster
from tests.support.store.etcd import BINARIES, LiveCluster

pytestmark = [pytest.mark.faults, pytest.mark.asyncio(loop_scope="module"), pytest.mark.timeout(400)]


class Hosts:
    """The groups run on n1. The hosts n2 and n3 have the only gateways, and that of n2 has two workers."""

    def __init__(self, workers: Engines) -> None:
        self.workers = workers
        self.cluster = workers.cluster
        self.cli = workers.cluster.cli
        self.urls: dict[str, str] = {}

    async def start_gateway(self, name: str) -> None:
        (self.cluster.folder / f"{name}.yaml").write_text(f"workers: {2 if name == 'n2' else 1}\n{LIMITS}")
        command = [str(BIN / "infctl-gateway"), "--config", f"{name}.yaml"]
        self.urls[name], _ = await self.cluster.spawn_gateway(f"gateway-{name}", name, command)
        await self.becomes(name, 200)

        async def is_registered() -> bool:
            records = (await self.cluster.store.range(self.cluster.keys.gateway(name))).kvs
            return len(records) == (2 if name == "n2" else 1)

        await until(is_registered, 60, f"{name} is registered", every=0.1)

    async def stop(self, process: str) -> None:
        self.cluster.processes[process].terminate()
        await until(lambda: self.cluster.processes[process].poll() is not None, 60, f"{process} exits")

    async def ready(self, name: str) -> int:
        async with aiohttp.ClientSession() as http, http.get(f"{self.urls[name]}/ready") as response:
            return response.status

    async def becomes(self, name: str, status: int) -> None:
        async def has_status() -> bool:
            return await self.ready(name) == status

        await until(has_status, 60, f"/ready of {name} is {status}", every=0.1)

    async def undrain(self, name: str) -> str:
        code, out, err = await self.cli("undrain", f"node/{name}")
        assert (code, out) == (0, f"node/{name} undrained\n"), err
        await self.becomes(name, 200)
        return err

    async def settle(self, *, all_ready: bool = False) -> None:
        """Wait until the gateways have closed their intents and, with `all_ready`, their records say so."""

        async def has_settled() -> bool:
            snapshot = await read_prefixes(self.cluster.store, self.cluster.keys, ("intents", "gateways"))
            is_drained = any(record.drained for record in snapshot.gateways.values())
            return not open_intents(snapshot, "gateway/n2", "gateway/n3") and not (all_ready and is_drained)

        await until(has_settled, 60, "the gateways have answered", every=0.1)


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def started(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Hosts]:
    async with engines(tmp_path_factory.mktemp("hosts")) as workers:
        hosts = Hosts(workers)
        cluster = workers.cluster
        cluster.admin = ""
        for number in (2, 3):
            cluster.start_other_daemon(number)
        await asyncio.gather(hosts.stop("gateway"), hosts.start_gateway("n2"), hosts.start_gateway("n3"))
        for node in ("n2", "n3"):
            await until(lambda node=node: cluster.store.get(cluster.keys.node_lease(node)), 60, f"{node} is up")
        yield hosts


@pytest_asyncio.fixture(loop_scope="module")
async def hosts(started: Hosts) -> Hosts:
    await started.settle(all_ready=True)
    return started


async def test_a_node_drain_waits_for_its_gateway_and_spares_the_last_one(hosts: Hosts) -> None:
    code, _, err = await hosts.cli("drain", "node/n2", "node/n3", "--dry-run")
    assert code == 0 and err.count("is left alone, because no other gateway can serve") == 2 and "etcd" not in err

    await hosts.workers.hold()
    stream = await LongStream(hosts.urls["n2"]).started()
    drain = asyncio.create_task(hosts.cli("drain", "node/n2", "--yes"))
    await hosts.becomes("n2", 503)
    code, out, err = await hosts.cli("drain", "node/n3", "--yes")
    assert (code, out, await hosts.ready("n3")) == (0, "node/n3 drained\n", 200) and "gateway/n3 is left alone" in err
    assert "gateway/" not in await hosts.undrain("n3")

    assert not drain.done()
    await hosts.workers.hold(0)
    code, out, err = await drain
    assert await stream.task
    assert (code, out) == (0, "node/n2 drained\n") and "gateway/n2 drained" in err and "warning" not in err
    assert "gateway/n2 undrained" in await hosts.undrain("n2")


@pytest.mark.parametrize("name", ["n2", pytest.param("n3", marks=pytest.mark.long)])
async def test_clients_without_a_load_balancer_cause_only_a_warning(
    hosts: Hosts, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(host_gateway, "BALANCER_SECONDS", 0.5)
    await hosts.workers.hold()
    stream = await LongStream(hosts.urls[name]).started()
    async with steady_load(hosts.urls[name]):
        store, keys = hosts.cluster.store, hosts.cluster.keys
        await drain_host_gateway(store, keys, f"node/{name}", (), "", 300.0)
        command = asyncio.create_task(hosts.cli("drain", f"node/{name}", "--monitor"))
        await hosts.cli("get", "groups")  # takes as long to start
        await asyncio.wait([command], timeout=4)  # a worker's record shows new requests within two seconds
        assert not command.done(), "it waits for the stream that began before it"
        await hosts.workers.hold(0)
        await stream.task
        code, _, err = await command
        assert code == 0 and f"gateway/{name} fails /ready but is not idle (clients keep sending to it)" in err
    assert (await hosts.cli("undrain", f"gateway/{name}"))[0] == 0


async def test_two_drains_at_the_same_moment_leave_a_gateway_ready(hosts: Hosts) -> None:
    store, keys = hosts.cluster.store, hosts.cluster.keys
    drains = await asyncio.gather(
        *(drain_host_gateway(store, keys, f"node/{name}", (), "", 60.0) for name in hosts.urls)
    )
    spared = [name for name, drain in zip(hosts.urls, drains, strict=True) if drain == NO_OTHER_GATEWAY]
    assert spared

    await hosts.settle()
    for name in spared:
        await hosts.becomes(name, 200)
    for name in hosts.urls.keys() - spared:
        await hosts.cli("undrain", f"gateway/{name}")


@pytest.mark.long
async def test_an_undrain_reaches_a_gateway_that_is_still_down(hosts: Hosts) -> None:
    await hosts.workers.hold()
    stream = await LongStream(hosts.urls["n3"]).started()
    assert (await hosts.cli("drain", "node/n3", "--yes", "--detach"))[0] == 0
    await hosts.becomes("n3", 503)
    await hosts.stop("gateway-n3")
    with contextlib.suppress(Exception):
        await stream.task
    await hosts.workers.hold(0)
    code, _, err = await hosts.cli("undrain", "node/n3")
    assert code == 0 and "gateway/n3 is not running" in err
    await hosts.start_gateway("n3")
    await hosts.settle()
    await hosts.becomes("n3", 200)


async def test_the_plan_says_what_becomes_of_the_quorum(tmp_path: Path) -> None:
    etcd = await LiveCluster(BINARIES[0], tmp_path / "etcd").start()
    cluster = Cluster(tmp_path, etcd, False)

    async def plan(*nodes: str) -> str:
        code, out, err = await cluster.cli("drain", *nodes, "--dry-run")
        assert (code, out) == (0, ""), err
        return err

    try:
        for node, spec in (("etcd-1", NodeSpec()), ("etcd-2", NodeSpec(cordoned=True, drain="i"))):
            await cluster.store.put(cluster.keys.node_spec(node), encode(spec))
        err = await plan("node/etcd-1")
        assert "also stops etcd there: 2 of 3 members would remain, and the quorum needs 2" in err
        assert "node/etcd-2 has a member and is drained too" in err
        assert "loses etcd's quorum: 1 of 3" in await plan("node/etcd-1", "node/etcd-2")
        await etcd.members[2].close()
        await until(lambda: _has_leader(cluster), 60, "the other two have a leader")
        err = await plan("node/etcd-1")
        assert "stopping node/etcd-1 loses etcd's quorum: 1 of 3" in err and "on etcd-3 does not answer" in err
    finally:
        await cluster.close()
        await etcd.close()


async def _has_leader(cluster: Cluster) -> bool:
    with contextlib.suppress(StoreError):
        await cluster.store.put("probe", b"")
        return True
    return False
