"""Daemon probes: only a clear response about the right launch affects routing."""

from __future__ import annotations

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

from infctl.adapters.memory_store import MemoryStore
from infctl.ports.store import Delete
from infctl.ports.tls import TlsFiles
from infctl.store.codec import encode
from infctl.store.keys import Keys
from infctl.store.records import EndpointRecord, Generation, Secret
from infctl_daemon.engine.sim.model import write_model
from infctl_daemon.gateway.routing import lease_grace as grace_module
from infctl_daemon.gateway.routing.daemon_probe import DaemonProbe, ProbeResult
from infctl_daemon.gateway.routing.lease_grace import LeaseGrace
from infctl_daemon.gateway.routing.watcher import RoutingWatcher
from infctl_daemon.gateway.tokenizer.cache import TokenizerCache
from tests.support.clients.readapi import serving
from tests.support.clients.stream_client import until
from tests.support.network.certs import HAVE_OPENSSL, Authority

KEYS = Keys()
LAUNCH = "a-abcdefgh"
KEY = "k" + "1" * 48
GOOD = {"node": "n", "launch": LAUNCH, "serving": True, "over": False, "lease": "held", "generation": 1}


class Host:
    """An engine and a daemon that answer on one port."""

    def __init__(self) -> None:
        self.said: object = GOOD
        self.status = 200
        self.asked = 0
        self.probed = 0
        self.patience = 0.0

    async def loads(self, request: web.Request) -> web.Response:
        self.probed += 1
        return web.Response(text="{}")

    async def serving(self, request: web.Request) -> web.Response:
        self.asked += 1
        assert request.headers["authorization"] == f"Bearer {KEY}"
        await asyncio.sleep(self.patience)
        text = self.said if isinstance(self.said, str) else json.dumps(self.said)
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
async def hosted() -> AsyncIterator[tuple[Host, str, aiohttp.ClientSession]]:
    host = Host()
    async with TestServer(host.app()) as server, aiohttp.ClientSession() as http:
        yield host, str(server.make_url("")).rstrip("/"), http


@pytest.mark.parametrize(
    ("said", "status", "word"),
    [
        (GOOD, 200, ProbeResult.SERVES),
        (
            {**GOOD, "lease": "lost"},
            200,
            ProbeResult.SERVES,
        ),  # the store said so to its daemon, which therefore hears it
        ({**GOOD, "lease": "uncertain"}, 200, ProbeResult.CUT_OFF),
        ({**GOOD, "lease": "none"}, 200, ProbeResult.CUT_OFF),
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
async def test_only_a_clear_answer_about_the_right_launch_is_evidence(
    said: object, status: int, word: ProbeResult
) -> None:
    async with hosted() as (host, url, http):
        host.said = said
        host.status = status
        assert await DaemonProbe(http).probe(endpoint(url), KEY, 20.0) is word
        assert host.asked == 1


async def test_a_daemon_that_is_silent_or_not_there_is_no_evidence() -> None:
    async with hosted() as (host, url, http):
        host.patience = 5.0
        assert await DaemonProbe(http).probe(endpoint(url), KEY, 0.1) is ProbeResult.NONE
        assert (
            await DaemonProbe(http).probe(endpoint(url, read_api="http://127.0.0.1:1"), KEY, 20.0) is ProbeResult.NONE
        )


async def test_the_key_goes_to_no_loopback_address_that_is_another_hosts() -> None:
    async with hosted() as (host, url, http):
        daemons = DaemonProbe(http)
        for far in ("http://10.0.0.7:12000", "http://gpu-7:12000"):
            assert await daemons.probe(endpoint(far, read_api=url), KEY, 20.0) is ProbeResult.NONE
        for no_address in ("", "unix:/x", url.removeprefix("http://")):
            assert await daemons.probe(endpoint(url, read_api=no_address), KEY, 20.0) is ProbeResult.NONE
        assert await daemons.probe(endpoint(url), "", 20.0) is ProbeResult.NONE
        assert host.asked == 0


@pytest.mark.skipif(not HAVE_OPENSSL, reason="openssl is not installed")
async def test_a_daemon_that_asks_for_certificates_is_shown_those_for_etcd(tmp_path: Path) -> None:
    authority = Authority(tmp_path / "ca")
    for name in ("node", "gw"):
        authority.issue(name)
    async with serving(tmp_path, tls=authority.files("node")) as daemon, aiohttp.ClientSession() as http:
        record = msgspec.structs.replace(endpoint("http://127.0.0.1:1", read_api=daemon.url), node="n1")
        assert await DaemonProbe(http, authority.files("gw")).probe(record, KEY, 20.0) is ProbeResult.SERVES
        async with aiohttp.ClientSession() as other:
            for none in (authority.files(), None, TlsFiles(tmp_path / "gone.pem")):
                assert await DaemonProbe(other, none).probe(record, KEY, 5.0) is ProbeResult.NONE


class World:
    """A routing table over a store in memory, one published group, and the grace."""

    def __init__(self, host: Host, store: MemoryStore, table: RoutingWatcher, record: EndpointRecord) -> None:
        self.host = host
        self.store = store
        self.table = table
        self.record = record

    def routable(self) -> list[str]:
        return [e.launch for e in self.table.endpoints()]

    async def served(self) -> None:
        """Routable. An answer counts for half a second here, which is over when this process stood still for longer."""
        await until(lambda: self.routable() == [LAUNCH], 15, "routable")

    async def publish(self, generation: int) -> None:
        record = msgspec.structs.replace(self.record, generation=generation)
        await self.store.put(KEYS.group_generation("a"), encode(Generation(generation=generation, launch=LAUNCH)))
        await self.store.put(KEYS.secret("a"), encode(Secret(launch=LAUNCH, api_key=KEY)))
        await self.store.put(KEYS.endpoint("a"), encode(record))


@pytest.fixture
async def world(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[World]:
    monkeypatch.setattr(grace_module, "PROBE_INTERVAL", 0.05)
    monkeypatch.setattr(grace_module, "WINDOW", 0.5)
    write_model(tmp_path)
    path = tmp_path / "tokenizer.json"
    store = MemoryStore()
    table = RoutingWatcher(store, KEYS, TokenizerCache())
    async with hosted() as (host, url, http):
        record = endpoint(url, str(path), hashlib.sha256(path.read_bytes()).hexdigest())
        tasks = [asyncio.create_task(table.run()), asyncio.create_task(LeaseGrace(table, http, 0.5).run())]
        made = World(host, store, table, record)
        try:
            await made.publish(1)
            await until(lambda: made.routable() == [LAUNCH], 15, "routable")
            yield made
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)


async def lose_lease(world: World) -> None:
    await world.store.txn([], [Delete(KEYS.endpoint("a")), Delete(KEYS.secret("a"))])
    await until(lambda: LAUNCH in world.table.unverified, 15, "in doubt")


async def test_while_the_store_is_heard_and_vouches_nobody_is_asked(world: World) -> None:
    await asyncio.sleep(0.3)
    assert (world.host.asked, world.host.probed) == (0, 0)


async def test_a_launch_in_doubt_that_its_daemon_calls_over_gets_nothing_though_its_engine_answers(
    world: World,
) -> None:
    await lose_lease(world)
    await until(lambda: world.host.asked > 2, 15, "the daemon is asked")
    await world.served()
    world.host.said = {**GOOD, "over": True}
    await until(lambda: world.routable() == [], 15, "not routable")
    probed = world.host.probed
    await until(lambda: world.host.probed > probed + 3, 15, "the engine goes on answering")
    assert world.routable() == []


async def test_a_launch_whose_daemon_does_not_hear_the_store_that_we_hear_runs_out_of_proof(world: World) -> None:
    world.host.said = {**GOOD, "lease": "uncertain"}
    await lose_lease(world)
    await until(lambda: world.routable() == [], 15, "no longer proven")
    world.host.said = GOOD
    await until(lambda: world.routable() == [LAUNCH], 15, "its daemon hears the store again")


async def test_while_the_store_is_away_for_all_a_daemon_without_it_speaks_against_nobody(world: World) -> None:
    world.host.said = {**GOOD, "lease": "uncertain"}
    world.store.unavailable = True
    await until(lambda: world.table.away, 15, "away")
    await until(lambda: world.host.asked > 5, 15, "the daemon is asked")
    await world.served()
    assert world.host.probed == 0
    world.table.unverified.add(LAUNCH, 60.0, proven=True)
    await until(lambda: world.host.probed > 15, 15, "in doubt for longer than one answer counts")
    await world.served()


async def test_while_the_store_is_away_a_launch_that_its_daemon_ended_gets_nothing(world: World) -> None:
    world.store.unavailable = True
    await until(lambda: world.table.away, 15, "away")
    world.host.said = {**GOOD, "over": True}
    await until(lambda: world.routable() == [], 15, "not routable")
    asked = world.host.asked
    await asyncio.sleep(0.3)
    assert world.host.asked == asked, "over is for good: it is asked no more"
    world.store.unavailable = False
    await until(lambda: not world.table.away, 15, "the store is back")
    await world.publish(2)
    await until(lambda: world.routable() == [LAUNCH], 15, "the store's own word counts more")


async def test_a_daemon_that_is_away_with_the_store_changes_nothing(world: World) -> None:
    world.host.status = 503
    world.store.unavailable = True
    await until(lambda: world.host.asked > 5, 15, "the daemon is asked")
    await world.served()
