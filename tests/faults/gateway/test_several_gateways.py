"""Two gateways share load and suspicions about four groups, two of which have a LoRA adapter."""

import asyncio
import signal
from collections.abc import AsyncIterator

import aiohttp
import pytest
import pytest_asyncio

from infctl.store.records.cluster import StreamRecord
from tests.support.clients.stream_client import Seen, body, until, watch
from tests.support.clusters.cluster import Cluster, running
from tests.support.network.net import free_ports

pytestmark = [
    pytest.mark.faults,
    pytest.mark.simulated,
    pytest.mark.asyncio(loop_scope="module"),
    pytest.mark.timeout(240),
]

GROUPS = ("a", "b", "c", "d")
TOKENS = 600  # six seconds, in which something can happen to it on a machine that stands still now and then
ADAPTER = ("--enable-lora", "--lora-paths", "polite=/adapters/polite")
FAST_RESTART = {"restart": {"firstDelaySeconds": 0.3, "maxDelaySeconds": 0.3, "attempts": 1000}}


class TwoGateways:
    """The cluster with a second gateway, and the admin port of each engine."""

    def __init__(self, cluster: Cluster, engines: dict[str, int], other: str, other_admin: str) -> None:
        self.cluster = cluster
        self.fault_ports = engines
        self.urls = (cluster.url, other)
        self.admins = (cluster.admin, other_admin)

    async def inject_fault(self, group: str, **fault: object) -> None:
        async with aiohttp.ClientSession() as http:
            answer = await http.post(f"http://127.0.0.1:{self.fault_ports[group]}/fault", json=fault)
            assert answer.status == 200, await answer.text()


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def gateways(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[TwoGateways]:
    engines = dict(zip(GROUPS, free_ports(len(GROUPS)), strict=True))
    own = {g: ("--sim-admin-port", str(port), *(ADAPTER if g in "ab" else ())) for g, port in engines.items()}
    folder = tmp_path_factory.mktemp("cluster")
    sim = ("--sim-decode-seconds", "0.01")
    async with running(
        folder, GROUPS, tp=1, sim=sim, own=own, maxRunning=8, maxQueued=4, patience=90, **FAST_RESTART
    ) as cluster:
        other, admin = await cluster.spawn_gateway("gw2", "gw2")
        await until(lambda: routes_to_all(cluster, admin), 30, "the second gateway is ready")
        yield TwoGateways(cluster, engines, other, admin)


async def routes_to_all(cluster: Cluster, admin: str) -> bool:
    status = await cluster.get(admin + "/v1/status")
    return len(status["routable"]) == len(GROUPS)  # type: ignore[arg-type]


async def begin(
    url: str, group: str, tokens: int = TOKENS, headers: dict[str, str] | None = None, **more: object
) -> tuple[Seen, asyncio.Task[Seen]]:
    """A stream that is in mid-answer on a group."""
    seen = Seen()
    task = asyncio.create_task(watch(url, body(tokens=tokens, **more), seen, group=group, headers=headers))
    await until(lambda: len(seen.ids) >= 10 or task.done(), 20, f"{group} answers")
    return seen, task


def assert_same(seen: Seen, expected: Seen) -> None:
    assert seen.error is None and seen.broken == [] and seen.done
    assert (seen.ids, seen.text, seen.finish) == (expected.ids, expected.text, expected.finish)


async def test_simultaneous_breaks_blame_no_worker(gateways: TwoGateways) -> None:
    cluster = gateways.cluster
    url = gateways.urls[0]
    expected = await watch(url, body(tokens=TOKENS))
    begun = await asyncio.gather(*(begin(url, group) for group in GROUPS))
    gateway = cluster.processes["gateway"]
    gateway.send_signal(signal.SIGSTOP)  # it is to hear of all of them at once, however long a busy machine takes
    try:
        await asyncio.gather(*(gateways.inject_fault(group, kind="wire", do="cut") for group in GROUPS))
    finally:
        gateway.send_signal(signal.SIGCONT)
    for seen, task in begun:
        await task
        assert_same(seen, expected)
    status = await cluster.get(gateways.admins[0] + "/v1/status")
    assert status["counters"]["network_held"] == 1  # type: ignore[index]
    assert not status["quarantined"] and not status["resting"]
    assert not (await cluster.store.range(cluster.keys.suspicions)).kvs


async def test_failover_follows_the_adapter(gateways: TwoGateways) -> None:
    url = gateways.urls[0]
    polite = {"lora_path": "polite"}
    expected = await watch(url, body(tokens=TOKENS, **polite))
    assert expected.ids[:50] != (await watch(url, body(tokens=50))).ids
    seen, task = await begin(url, "a", **polite)
    assert seen.headers["x-infctl-recovery"].startswith("continuable")
    (await gateways.cluster.tree("a"))[0].kill()
    await task
    assert_same(seen, expected)

    async def ended() -> StreamRecord | None:
        record = await gateways.cluster.stream(seen.stream)
        return record if record is not None and record.state == "COMPLETED" else None

    assert (await until(ended, 20, "the record of its end")).group == "b"


async def test_two_gateways_share_an_engine_queue(gateways: TwoGateways) -> None:
    async def count_retries() -> int:
        by_gateway = [(await gateways.cluster.get(admin + "/v1/status"))["counters"] for admin in gateways.admins]
        return sum(counters.get("retries", 0) + counters.get("retries_refused", 0) for counters in by_gateway)  # type: ignore[attr-defined]

    await until(lambda: know_gateways(gateways, 2), 30, "both know of each other")
    request = body(prompt=list(range(10, 40)) * 20, tokens=8)
    refused = []
    while len(refused) < 3 and min(refused, default=99) > 2:  # the daemon's own question may take one place in it
        before = await count_retries()
        burst = await asyncio.gather(*(watch(url, request, group="c") for _ in range(20) for url in gateways.urls))
        assert all(seen.done or (seen.status == 503 and not seen.ids) for seen in burst)
        assert sum(seen.done for seen in burst) >= 20
        # on a busy machine they may have lost sight of each other, and each has the whole queue then
        refused.append(await count_retries() - before)
    assert min(refused) <= 2, f"an engine refused what two gateways sent at once: {refused}"


async def know_gateways(gateways: TwoGateways, count: int) -> bool:
    statuses = [await gateways.cluster.get(admin + "/v1/status") for admin in gateways.admins]
    return all(status["gateways"] == count for status in statuses)
