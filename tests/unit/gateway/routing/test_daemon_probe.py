"""Daemon probes: only a clear response about the right launch affects routing."""

import asyncio
import contextlib
import hashlib
import json
from collections.abc import AsyncIterator
from pathlib import Path

import aiohttp
import msgspec
import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer

from infctl.ports.store import Delete
from infctl.ports.tls import TlsFiles
from infctl.store.codec import encode
from infctl.store.keys import Keys
from infctl.store.records.cluster import EndpointRecord, Generation, Secret
from infctl_daemon.engine.sim.model import write_model
from infctl_daemon.gateway.routing import lease_grace as grace_module
from infctl_daemon.gateway.routing.daemon_probe import DaemonProbe, ProbeResult
from infctl_daemon.gateway.routing.lease_grace import LeaseGrace
from infctl_daemon.gateway.routing.watcher import RoutingWatcher
from infctl_daemon.gateway.tokenizer.cache import TokenizerCache
from tests.support.clients.readapi import serving
from tests.support.clients.stream_client import until
from tests.support.network.certs import HAVE_OPENSSL, Authority
from tests.support.store.memory_store import MemoryStore

KEYS = Keys()
LAUNCH = "a-abcdefgh"
KEY = "k" + "1" * 48
GOOD = {"node": "n", "launch": LAUNCH, "serving": True, "over": False, "lease": "held", "generation": 1}


class Host:
    """An engine and a daemon that answer on one port."""

    def __init__(self) -> None:
        self.reply: object = GOOD
        self.status = 200
        self.daemon_probes = 0
        self.engine_probes = 0
        self.delay = 0.0

    async def loads(self, request: web.Request) -> web.Response:
        self.engine_probes += 1
        return web.Response(text="{}")

    async def serving(self, request: web.Request) -> web.Response:
        self.daemon_probes += 1
        assert request.headers["authorization"] == f"Bearer {KEY}"
        await asyncio.sleep(self.delay)
        text = self.reply if isinstance(self.reply, str) else json.dumps(self.reply)
        return web.Response(status=self.status, text=text, headers={"location": "/health"})

    def app(self) -> web.Application:
        app = web.Application()
        app.router.add_get("/v1/loads", self.loads)
        app.router.add_get(f"/v1/groups/a/launches/{LAUNCH}/serving", self.serving)
        return app


def endpoint(url: str, tokenizer: str = "", digest: str = "", read_api: str | None = None) -> EndpointRecord:
    return EndpointRecord(
        group="a", pool="p", node="n", generation=1, launch=LAUNCH, url=url, model="m", revision="r", max_queued=1,
        tokenizer=tokenizer, tokenizer_digest=digest, context_length=100, vocab_size=50, max_running=1,
        read_api=url if read_api is None else read_api,
    )  # fmt: skip


@contextlib.asynccontextmanager
async def running_host() -> AsyncIterator[tuple[Host, str, aiohttp.ClientSession]]:
    host = Host()
    async with TestServer(host.app()) as server, aiohttp.ClientSession() as http:
        yield host, str(server.make_url("")).rstrip("/"), http


@pytest.mark.parametrize(
    ("reply", "status", "expected"),
    [
        (GOOD, 200, ProbeResult.SERVES),
        ({**GOOD, "lease": "uncertain"}, 200, ProbeResult.SERVES),
        ({**GOOD, "over": True}, 200, ProbeResult.OVER),
        ({**GOOD, "over": True, "lease": "uncertain"}, 200, ProbeResult.OVER),
        ({**GOOD, "over": True}, 503, ProbeResult.NONE),
        ({**GOOD, "over": True}, 302, ProbeResult.NONE),
        ({**GOOD, "over": True, "node": "other"}, 200, ProbeResult.NONE),
        ({**GOOD, "over": True, "launch": "a-zzzzzzzz"}, 200, ProbeResult.NONE),
        ({"over": True}, 200, ProbeResult.NONE),
        ("<html>", 200, ProbeResult.NONE),
        ('{"over": true' + " " * 100_000, 200, ProbeResult.NONE),
        ({"error": {"code": "not_found"}}, 404, ProbeResult.NONE),
        ({"error": {"code": "unauthorized"}}, 401, ProbeResult.NONE),
    ],
)
async def test_probe_results(reply: object, status: int, expected: ProbeResult) -> None:
    async with running_host() as (host, url, http):
        host.reply = reply
        host.status = status
        assert await DaemonProbe(http).probe(endpoint(url), KEY, 20.0) is expected
        assert host.daemon_probes == 1


async def test_unreachable_daemon_is_no_evidence() -> None:
    async with running_host() as (host, url, http):
        host.delay = 5.0
        assert await DaemonProbe(http).probe(endpoint(url), KEY, 0.1) is ProbeResult.NONE
        assert (
            await DaemonProbe(http).probe(endpoint(url, read_api="http://127.0.0.1:1"), KEY, 20.0) is ProbeResult.NONE
        )


async def test_key_is_not_sent_to_another_hosts_loopback() -> None:
    async with running_host() as (host, url, http):
        daemons = DaemonProbe(http)
        for far in ("http://10.0.0.7:12000", "http://gpu-7:12000"):
            assert await daemons.probe(endpoint(far, read_api=url), KEY, 20.0) is ProbeResult.NONE
        for no_address in ("", "unix:/x", url.removeprefix("http://")):
            assert await daemons.probe(endpoint(url, read_api=no_address), KEY, 20.0) is ProbeResult.NONE
        assert await daemons.probe(endpoint(url), "", 20.0) is ProbeResult.NONE
        assert host.daemon_probes == 0


@pytest.mark.skipif(not HAVE_OPENSSL, reason="openssl is not installed")
async def test_probe_presents_the_client_certificate(tmp_path: Path) -> None:
    authority = Authority(tmp_path / "ca")
    for name in ("node", "gw"):
        authority.issue(name)
    async with serving(tmp_path, tls=authority.files("node")) as daemon, aiohttp.ClientSession() as http:
        record = msgspec.structs.replace(endpoint("http://127.0.0.1:1", read_api=daemon.url), node="n1")
        assert await DaemonProbe(http, authority.files("gw")).probe(record, KEY, 20.0) is ProbeResult.SERVES
        async with aiohttp.ClientSession() as other:
            for files in (authority.files(), None, TlsFiles(tmp_path / "gone.pem")):
                assert await DaemonProbe(other, files).probe(record, KEY, 5.0) is ProbeResult.NONE


class Cluster:
    """A routing table over a store in memory, one published group, and the grace."""

    def __init__(self, host: Host, store: MemoryStore, table: RoutingWatcher, record: EndpointRecord) -> None:
        self.host = host
        self.store = store
        self.table = table
        self.record = record

    def routable(self) -> list[str]:
        return [e.launch for e in self.table.endpoints()]

    async def wait_until_routable(self) -> None:
        """Routable. An answer counts for half a second here, which is over when this process stood still for longer."""
        await until(lambda: self.routable() == [LAUNCH], 15, "routable")

    async def publish(self, generation: int) -> None:
        record = msgspec.structs.replace(self.record, generation=generation)
        await self.store.put(KEYS.group_generation("a"), encode(Generation(generation=generation, launch=LAUNCH)))
        await self.store.put(KEYS.secret("a"), encode(Secret(launch=LAUNCH, api_key=KEY)))
        await self.store.put(KEYS.endpoint("a"), encode(record))


@pytest.fixture
async def cluster(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Cluster]:
    monkeypatch.setattr(grace_module, "PROBE_INTERVAL", 0.05)
    monkeypatch.setattr(grace_module, "PROBE_TTL_SECONDS", 0.5)
    write_model(tmp_path)
    path = tmp_path / "tokenizer.json"
    store = MemoryStore()
    table = RoutingWatcher(store, KEYS, TokenizerCache())
    async with running_host() as (host, url, http):
        record = endpoint(url, str(path), hashlib.sha256(path.read_bytes()).hexdigest())
        tasks = [asyncio.create_task(table.run()), asyncio.create_task(LeaseGrace(table, http, 0.5).run())]
        cluster = Cluster(host, store, table, record)
        try:
            await cluster.publish(1)
            await until(lambda: cluster.routable() == [LAUNCH], 15, "routable")
            yield cluster
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)


async def lose_lease(cluster: Cluster) -> None:
    await cluster.store.txn([], [Delete(KEYS.endpoint("a")), Delete(KEYS.secret("a"))])
    await until(lambda: LAUNCH in cluster.table.unverified, 15, "in doubt")


async def test_verified_launch_is_not_probed(cluster: Cluster) -> None:
    await asyncio.sleep(0.3)
    assert (cluster.host.daemon_probes, cluster.host.engine_probes) == (0, 0)


async def test_daemon_ends_an_unverified_launch(
    cluster: Cluster,
) -> None:
    await lose_lease(cluster)
    await until(lambda: cluster.host.daemon_probes > 2, 15, "the daemon is asked")
    await cluster.wait_until_routable()
    cluster.host.reply = {**GOOD, "over": True}
    await until(lambda: cluster.routable() == [], 15, "not routable")
    probed = cluster.host.engine_probes
    await until(lambda: cluster.host.engine_probes > probed + 3, 15, "the engine goes on answering")
    assert cluster.routable() == []


async def test_cut_off_daemon_keeps_its_launch(cluster: Cluster) -> None:
    cluster.host.reply = {**GOOD, "lease": "uncertain"}
    await lose_lease(cluster)
    await until(lambda: cluster.host.engine_probes > 15, 15, "in doubt for longer than one answer counts")
    await cluster.wait_until_routable()


async def test_cut_off_daemon_is_ignored_in_a_store_outage(cluster: Cluster) -> None:
    cluster.host.reply = {**GOOD, "lease": "uncertain"}
    cluster.store.unavailable = True
    await until(lambda: cluster.table.is_interrupted, 15, "away")
    await until(lambda: cluster.host.daemon_probes > 5, 15, "the daemon is asked")
    await cluster.wait_until_routable()
    assert cluster.host.engine_probes == 0
    cluster.table.unverified.add(LAUNCH, 60.0, proven=True)
    await until(lambda: cluster.host.engine_probes > 15, 15, "in doubt for longer than one answer counts")
    await cluster.wait_until_routable()


async def test_daemon_ends_a_launch_in_a_store_outage(cluster: Cluster) -> None:
    cluster.store.unavailable = True
    await until(lambda: cluster.table.is_interrupted, 15, "away")
    cluster.host.reply = {**GOOD, "over": True}
    await until(lambda: cluster.routable() == [], 15, "not routable")
    probes = cluster.host.daemon_probes
    await asyncio.sleep(0.3)
    assert cluster.host.daemon_probes == probes, "over is for good: it is asked no more"
    cluster.store.unavailable = False
    await until(lambda: not cluster.table.is_interrupted, 15, "the store is back")
    await cluster.publish(2)
    await until(lambda: cluster.routable() == [LAUNCH], 15, "the store's own word counts more")


async def test_daemon_error_in_a_store_outage_changes_nothing(cluster: Cluster) -> None:
    cluster.host.status = 503
    cluster.store.unavailable = True
    await until(lambda: cluster.host.daemon_probes > 5, 15, "the daemon is asked")
    await cluster.wait_until_routable()
